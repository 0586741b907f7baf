"""A simulation in which one site continues on a copy of etcd, and the earlier etcd comes back."""

import asyncio
import copy
import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import StrEnum
from functools import partial

from coordinator import superseded
from coordinator.election.cold_start import RESUME_EVENT
from coordinator.event_log import write_event
from coordinator.keyvalue import OutcomeUnknown, Unavailable
from coordinator.monitor.settings import Mode, Switching
from coordinator.records import EventRecord
from deploy.clusters.cluster_status import read_records
from deploy.clusters.node_client import node_status
from deploy.operations.last_site_rules import SoleTakeover, lost_lines
from loadtest.verification.simulator.events import EventKind, Observation, Step
from loadtest.verification.simulator.hosts.etcd_client import SimEtcdClient
from loadtest.verification.simulator.hosts.etcd_server import SimEtcd
from loadtest.verification.simulator.hosts.grpc import CallFailed
from loadtest.verification.simulator.hosts.operators import BY
from loadtest.verification.simulator.plan import CLUSTER, Setup
from loadtest.verification.simulator.world import World
from tests.loadtest.verification.simulator.two_sites import A, B

SITES = {"a": A, "b": B}
WITNESS = "w"


class Past(StrEnum):
    """What happened to the last site before the other one and the witness were lost."""

    IN_SYNC = "it was the standby, and in sync"
    EVICTED = "it was evicted, and saw that in etcd"
    EVICTED_UNAWARE = "it was cut off, and evicted without learning of it"
    ACTIVE = "it was active, and the standby in sync"
    REPLACED_UNAWARE = "it was active, was cut off, and did not learn of the failover"

    @property
    def last_site(self) -> str:
        return "a" if self in (Past.ACTIVE, Past.REPLACED_UNAWARE) else "b"

    @property
    def loses_payments(self) -> bool:
        return self not in (Past.IN_SYNC, Past.ACTIVE)


class Reach(StrEnum):
    """What the returning site can reach of the last one."""

    ALL = "its nodes and its etcd"
    ETCD = "only its etcd"
    NODES = "only its nodes"
    NOTHING = "nothing"


class CopiedEtcd(SimEtcd):
    """The last site's etcd, in which the operator's configuration is always a forced failover."""

    def _on_configuration(self, who, now, revision):
        self.configuration, self.revision, self.configured_by = now, revision, who
        if who == BY:
            self._emit(EventKind.PROMOTED, who, f"site {now.active_site} alone")


class ChoosingClient(SimEtcdClient):
    """Chooses between the two etcds as `EtcdClient` does, and tries the earlier one first."""

    def __init__(self, world: LastSiteSimulation, host: str, loop) -> None:
        deadline_ms = world.setup.timings.etcd_deadline_ms
        super().__init__(world.earlier_etcd, world.network, host, loop, deadline_ms)
        self._world = world
        node = world.nodes.get(host)
        self._highest = node.disk.meta.configuration_revision if node else 0

    async def check_versions(self) -> None:
        await asyncio.gather(*map(self._read_revision, self._world.etcds))

    async def _read_revision(self, etcd: SimEtcd) -> int | None:
        direct = SimEtcdClient(etcd, self._network, self.host, self.loop, 0)
        with suppress(Unavailable, TimeoutError):
            revision = await direct.request("read", lambda: etcd.keyspace.revision, 0.3)
            self._highest = max(self._highest, revision)
            return revision
        return None

    async def _connect(self) -> None:
        if self._connected:
            return
        for etcd in self._world.etcds:
            revision = await self._read_revision(etcd)
            if revision is None or superseded.is_superseded(revision, self._highest):
                continue
            if etcd is not self.etcd:
                for stream in self._open:
                    stream._error = Unavailable("switched to another member")
            self.etcd, self._connected = etcd, True
            return
        raise Unavailable("no etcd member is healthy")


class LastSiteSimulation(World):
    """Runs the steps of the runbook, with timings and smaller faults that `seed` chooses.

    `rivals` has each old replica of the lost site that has committed since the takeover began.
    """

    def __init__(self, seed: int, past: Past) -> None:
        self.etcds: list[SimEtcd] = []
        setup = Setup(SITES, copies_min=2, switching=Switching(mode=Mode.AUTOMATIC), terminals=3)
        super().__init__(seed, setup, (self._watch_rivals,))
        self.rng = random.Random(seed)
        self.past = past
        self.last = past.last_site
        self.lost = "a" if self.last == "b" else "b"
        self.rivals: set[str] = set()
        self._old_disks: set[tuple[str, str]] = set()
        self.begin()
        self.run(2_500)
        if self.etcd.configuration is None:  # a lost message can delay the initialisation
            self.wait_until(lambda: "" if self.etcd.configuration else "it is not initialised")
            self.advance(2_500)
        self._member_data = self._copy_keys()

    @property
    def earlier_etcd(self) -> SimEtcd:
        if not self.etcds:
            self.etcds.append(self.etcd)
        return self.etcds[0]

    def etcd_client(self, host, loop):
        return ChoosingClient(self, host, loop)

    def advance(self, least_ms: float, most_ms: float = 0) -> None:
        self.run(self.timeline.now + self.rng.uniform(least_ms, most_ms or least_ms))

    def wait_until(self, missing: Callable[[], str], within_ms: float = 40_000) -> None:
        """Run until `missing` returns no reason."""
        end_ms = self.timeline.now + within_ms
        while reason := missing():
            assert self.timeline.now < end_ms, reason
            self.advance(100)

    def lose_site_and_witness(self) -> None:
        """Play the past, and then crash the other site and the witness, and with them etcd."""
        last, lost = self._hosts(self.last), self._hosts(self.lost)
        is_unaware = self.past in (Past.EVICTED_UNAWARE, Past.REPLACED_UNAWARE)
        if self.past.loses_payments:
            others = [self.etcd.name, *self._hosts(WITNESS)] if is_unaware else []
            self._cut(last, lost + others)
            self.wait_until(lambda: self._why_not_alone(self.lost))
            self.advance(1_500, 2_500)
        if self.rng.random() < 0.3:  # a new epoch, or a node that forgets its configuration
            node = self.nodes[self.rng.choice([*A, *B] if self.past.loses_payments else A[1:])]
            node.crash()
            self.advance(0, 300)
            node.start()
            self.advance(1_500, 2_500)
        if not is_unaware and self.rng.random() < 0.7:  # otherwise the site's member is behind
            self._member_data = self._copy_keys()
        self.coordinators[WITNESS].crash()
        self.advance(0, 500)
        self.etcd.begin_outage()
        self.coordinators[self.lost].crash()
        for name in SITES[self.lost]:
            self.nodes[name].crash()
        self.advance(500, 3_000)
        self.network.restore_links()
        for name in SITES[self.last]:
            if self.rng.random() < 0.15:
                self.nodes[name].crash()
                self.nodes[name].start()
        self.advance(300)

    def take_over(self, interrupted_ms: float = 0) -> None:
        """Do what `kessai site switch --last-site` does, and wait until the site serves.

        With `interrupted_ms`, only replace etcd, and leave the site alone for that long.
        """
        nodes = SITES[self.last]
        statuses = [node_status(self.nodes[name].running.engine.status()) for name in nodes]
        self._old_disks = {(name, self.nodes[name].disk.disk_id) for name in SITES[self.lost]}
        if len(self.etcds) == 1:
            self._start_copy()
        operator = self.operator
        takeover = SoleTakeover(
            etcd=self._operator_client(),
            fence=partial(operator._fence, self.last, True),
            cluster=CLUSTER,
            to=self.last,
            nodes=statuses,
            sites=SITES,
            by=BY,
            stamp=operator._next_event_stamp,
        )
        self.advance(0, 1_500)
        if interrupted_ms:
            self.advance(interrupted_ms)
            return
        self._as_operator(takeover.run)
        self.wait_until(lambda: self._why_not_alone(self.last))

    def bring_back(self, reach: Reach, *, with_witness: bool) -> None:
        """Start the lost site on its old data, as systemd would, and perhaps the witness."""
        lost = self._hosts(self.lost)
        # The sites are far apart, so the lost one can elect a leader before it gets an answer.
        link = self.network.between(SITES[self.last], lost)
        self.network.degrade(link | {(to, of) for of, to in link}, min_ms=40, max_ms=60)
        if reach in (Reach.NODES, Reach.NOTHING):
            self._cut(lost, [self.etcd.name])
        if reach in (Reach.ETCD, Reach.NOTHING):
            self._cut(lost, self._hosts(self.last))
        starts = [self.nodes[name].start for name in SITES[self.lost]]
        starts.append(self.coordinators[self.lost].start)
        if with_witness:
            starts += [self.earlier_etcd.end_outage, self.coordinators[WITNESS].start]
        spread_ms = self.rng.choice((0, 100, 2_000))
        for start in starts:
            self.timeline.after(self.rng.uniform(0, spread_ms), start)
        self.advance(spread_ms + 1_000)
        if self.rng.random() < 0.3:  # it must not return to the earlier etcd
            node = self.nodes[self.rng.choice(SITES[self.last])]
            node.crash()
            node.start()
        self.advance(3_000)

    def cancel_takeover(self) -> None:
        """Do what `kessai site cancel-takeover` does, after checking what it checks."""
        revision = self.earlier_etcd.keyspace.revision
        for name in SITES[self.last]:
            state = self.nodes[name].running.replica.state
            assert not superseded.is_superseded(revision, max(state.promised, state.revision))
        self.etcd.begin_outage()
        self.etcd = self.earlier_etcd
        self.network.recover()
        for host in self.processes:
            host.crash()
            host.start()
            self.advance(0, 1_000)

    def resume(self, site: str) -> None:
        """Do what `kessai site resume` does."""
        event = EventRecord(0, BY, site, RESUME_EVENT, 0, 0, "")
        self._as_operator(partial(write_event, self._operator_client(), CLUSTER, event))

    def rejoin(self) -> list[dict]:
        """Do what `kessai site rejoin` does, and return the list of lost payments."""
        self.earlier_etcd.begin_outage()
        self.network.restore_links()
        self.network.recover()
        self.coordinators[WITNESS].start()
        lost = [self.nodes[name] for name in SITES[self.lost]]
        self.wait_until(
            lambda: ", ".join(n.name for n in lost if n.running.replica.role.role != "halted")
        )
        self.wait_until(lambda: self._why_not_alone(self.last))
        records = self._as_operator(partial(read_records, self._operator_client(), CLUSTER))
        record = records.last_site
        kept, *discarded = (
            self._as_operator(partial(self._list, name, record.commit_index))
            for name in (self.leader(), *(node.name for node in lost))
        )
        for node in lost:
            node.lose_disk()
            node.start()
        return [json.loads(line) for line in lost_lines(record, kept, discarded)]

    async def _list(self, name: str, after_index: int) -> list[str]:
        async def export(process):
            chunks = process.engine.export_since(after_index)
            return [line async for lines in chunks for line in lines]

        return await self.operator._call_node(name, "list", export, 10)

    def _hosts(self, place: str) -> list[str]:
        return [*SITES.get(place, ()), self.coordinators[place].name]

    def _cut(self, some: list[str], others: list[str]) -> None:
        links = self.network.between(some, others) | self.network.between(others, some)
        self.network.cut_links(links, "a partition")

    def _why_not_alone(self, site: str) -> str:
        """Return "" if a leader in `site` serves without the other site."""
        configuration, leader = self.etcd.configuration, self.nodes.get(self.leader())
        if configuration.members != configuration.in_sync[site]:
            return f"site {site} is not alone"
        is_serving = leader and leader.running and leader.running.replica.serving
        return "" if is_serving else f"site {site} does not serve"

    def _copy_keys(self):
        keyspace = self.etcd.keyspace
        return dict(keyspace._pairs), keyspace.revision, copy.copy(self.etcd.leases._leases)

    def _start_copy(self) -> None:
        """Start the last site's etcd from its member's data, as `etcdutl` restores it."""
        pairs, revision, leases = self._member_data
        etcd = CopiedEtcd(self.timeline, self.rngs, self.emit, self.setup.etcd)
        etcd.name = "etcd-copy"
        etcd.keyspace._pairs = pairs
        etcd.keyspace.revision = revision + superseded.REVISION_JUMP
        etcd.keyspace.compact()
        etcd.leases._last = superseded.REVISION_JUMP
        etcd.leases._leases = {number: copy.copy(lease) for number, lease in leases.items()}
        for lease in etcd.leases._leases.values():
            lease.end = None
        etcd.leases.resume()
        self.network.attach(etcd)
        self.etcds.append(etcd)
        self.etcd = etcd

    def _operator_client(self) -> SimEtcdClient:
        deadline_ms = self.setup.timings.etcd_deadline_ms
        return SimEtcdClient(self.etcd, self.network, BY, self.operator.loop, deadline_ms)

    def _as_operator(self, work: Callable[[], Awaitable]):
        """Run a coroutine on the operator's machine, again if a message is lost."""

        async def until_answered():
            while True:
                with suppress(Unavailable, OutcomeUnknown, CallFailed):
                    return await work()

        loop, tasks = self.operator.loop, []
        loop.enter(lambda: tasks.append(loop.create_task(until_answered())))
        self.wait_until(lambda: "" if tasks and tasks[0].done() else "the command still runs")
        return tasks[0].result()

    def _restart_halted_node(self, observed: Observation) -> None:
        """Leave a halted node alone: its data must be listed first."""

    def _watch_rivals(self, observed: Observation) -> None:
        if not isinstance(observed, Step) or observed.after.role != "leader":
            return
        disk = (observed.node, self.nodes[observed.node].disk.disk_id)
        if observed.output.apply and disk in self._old_disks:
            self.rivals.add(observed.node)
