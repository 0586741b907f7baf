"""Implements the `Cluster` interface on the simulator, so that drills run unchanged.

One simulated server represents all etcd members. It is unavailable while they lack a connected
majority and during their leader elections.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import product
from typing import Final

import msgspec

from coordinator.configuration import majority
from coordinator.keyvalue import EtcdRequestError
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, read_records
from deploy.clusters.interface import (
    SITE,
    SWITCH,
    TERMINALS,
    Ability,
    Cluster,
    Cut,
    Delay,
    Impairment,
    NotAble,
    SwitchDown,
    SwitchLoss,
)
from deploy.clusters.node_client import NodeStatus, leader_of, node_status
from deploy.topology import Topology
from kessai_wire.control_pb2 import MoveReply
from loadtest.evidence.events import Entry
from loadtest.verification.simulator.hosts.coordinators import SimCoordinator
from loadtest.verification.simulator.hosts.node import NodeIncarnation, SimNode
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.network import LinkProfile
from loadtest.verification.simulator.plan import CLUSTER, ETCD, DiskProfile, EtcdProfile, Setup
from loadtest.verification.simulator.world import World
from node.storage.faults import DiskFault

_ELECTION_MS: Final = 700.0
"""How long etcd's members take to elect another leader."""

_POLL_S: Final = 0.01
_RESPONSE_TIMEOUT_S: Final = 5.0


class SimulatedCluster(Cluster):
    """A cluster that runs `topology` in virtual time, checking invariants after every step.

    It includes `terminals` that together send `rate` payments per second. Any method that advances
    time may raise `Violation`.
    """

    # TCP retransmission and database files are not simulated.
    abilities = frozenset(Ability) - {Ability.LOSS, Ability.CORRUPT}

    def __init__(self, topology: Topology, seed: int, *, terminals: int, rate: float) -> None:
        if topology.external_etcd:
            raise ClusterError("the simulator needs [[etcd]] members, not [external_etcd]")
        self.topology = topology
        self.world = world = World(seed, _setup_from_topology(topology, terminals, rate))
        self._programs: dict[str, SimNode | SimCoordinator] = dict(world.nodes)
        self._programs |= {
            each.name: world.coordinators[each.place] for each in topology.coordinators
        }
        self._etcd = [member.name for member in topology.etcd]
        self._etcd_up = set(self._etcd)
        self._etcd_paused: set[str] = set()
        self._etcd_leader = self._etcd[0]
        self._commits_before: dict[str, int] = {}
        self._impairments: tuple[Impairment, ...] = ()
        self._cut: set[tuple[str, str]] = set()
        """Blocked (source, destination) pairs of topology hosts."""

    # Time ---------------------------------------------------------------------------------------

    def now_ms(self) -> float:
        """Return the virtual time in milliseconds."""
        return self.world.timeline.now

    def sleep(self, seconds: float) -> None:
        """Run the simulation for `seconds` of virtual time."""
        self.world.run(self.world.timeline.now + seconds * 1000)

    def _wait_for(self, what: str, condition: Callable[[], object], within_s: float) -> None:
        """Advance time until `condition` holds. Raises `ClusterError` on timeout."""
        if not self.wait(condition, within_s, _POLL_S):
            raise ClusterError(f"timed out after {within_s:g} s waiting for {what}")

    # Starting and stopping ----------------------------------------------------------------------

    def start(self, names: Sequence[str] = (), *, wait_s: float = 60.0) -> None:
        """Start the named processes, or the whole cluster, and wait until they respond."""
        if not names:
            self.world.begin()
            self._wait_for("a leader", self.leader_status, wait_s)
            return
        chosen = self._resolve_names(names)
        self._etcd_up |= chosen & set(self._etcd)
        self._update_etcd()
        programs = [self._programs[name] for name in sorted(chosen - set(self._etcd))]
        for program in programs:
            program.start()
        nodes = [each.name for each in programs if isinstance(each, SimNode)]
        if wait_s:
            self._wait_for(", ".join(nodes), lambda: all(map(self._node_status, nodes)), wait_s)

    def stop(self, names: Sequence[str] = (), *, grace_s: float = 10.0) -> None:
        """Stop the named processes gracefully, or end the whole simulation."""
        if not names:
            self.world.close()
            return
        nodes = [
            self.world.nodes[name] for name in self._resolve_names(names) & set(self.world.nodes)
        ]
        for node in nodes:
            node.stop()
        self.wait(lambda: not any(node.up for node in nodes), grace_s, _POLL_S)
        self._kill_processes(self._resolve_names(names))

    def kill(self, names: Iterable[str]) -> None:
        """Crash the named processes. Raises `ClusterError` if none is running."""
        self._kill_processes(self._resolve_running(names))

    def _kill_processes(self, names: Collection[str]) -> None:
        """Crash the named nodes, coordinators and etcd members."""
        for name in sorted(names):
            if name in self._programs:
                self._programs[name].crash()
        self._etcd_up -= set(names)
        self._etcd_paused &= self._etcd_up
        self._update_etcd()

    def pause(self, names: Iterable[str]) -> None:
        """Suspend the named processes, like SIGSTOP."""
        for name in sorted(self._resolve_running(names)):
            if name in self._programs:
                self._programs[name].pause()
            else:
                self._etcd_paused.add(name)
        self._update_etcd()

    def resume(self, names: Iterable[str]) -> None:
        """Resume the named processes after `pause`."""
        for name in sorted(self._resolve_running(names)):
            if name in self._programs:
                self._programs[name].wake()
        self._etcd_paused -= self._resolve_names(names)
        self._update_etcd()

    def running(self) -> tuple[str, ...]:
        """Return the names of the running etcd members, nodes and coordinators."""
        programs = (name for name, program in self._programs.items() if program.up)
        return (*sorted(self._etcd_up), *programs)

    def _resolve_names(self, names: Iterable[str]) -> set[str]:
        """Resolve process names; "site:a" expands to every process in that site."""
        found: set[str] = set()
        for name in names:
            place = name.removeprefix(SITE)
            if name in self._programs or name in self._etcd:
                found.add(name)
            elif name.startswith(SITE) and place in self.topology.places():
                found.update(self.topology.at(place))
            else:
                raise ClusterError(f"unknown process or site {name!r}")
        return found

    def _resolve_running(self, names: Iterable[str]) -> set[str]:
        """Resolve names to the processes that are running. Raises `ClusterError` if none is."""
        found = self._resolve_names(names) & set(self.running())
        if not found:
            raise ClusterError(f"not running: {', '.join(names)}")
        return found

    # Inspection, bypassing the simulated network --------------------------------------------------

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        """Return each node's status by name; None for a node that is down or paused."""
        return {name: self._node_status(name) for name in self.world.nodes}

    def leader_status(self) -> NodeStatus | None:
        """Return the serving leader's status. It is polled, so it builds none for other nodes."""
        serving = [
            name
            for name, node in self.world.nodes.items()
            if node.running is not None and node.running.engine.is_serving()
        ]
        return leader_of({name: self._node_status(name) for name in serving})

    def _node_status(self, node: str) -> NodeStatus | None:
        """Return a node's status, or None if it is down or paused."""
        found: list[NodeStatus] = []
        loop, process = self.world.nodes[node].loop, self.world.nodes[node].running
        if loop is not None and process is not None and not loop.paused:
            loop.enter(lambda: found.append(node_status(process.engine.status())))
        if not found:
            return None
        skew_ms = round(self.world.nodes[node].clock_error_ms)
        if found[0].clock_skew_ms == skew_ms:
            return found[0]
        return replace(found[0], clock_skew_ms=skew_ms)

    def view(self) -> ClusterStatus:
        """Return the cluster's status, as reported by the nodes and stored in etcd."""
        world, written, problem = self.world, None, ""
        loop = world.operator.loop
        etcd = world.etcd_client(world.operator.name, loop)
        try:
            written = self._run_in_process(loop, lambda: read_records(etcd, CLUSTER))
        except EtcdRequestError as caught:
            problem = str(caught)
        healthy = {name: name in self._healthy_members() for name in self._etcd}
        at_ms = world.wall_ms()
        return ClusterStatus(self.topology, self.statuses(), written, healthy, problem, at_ms)

    def etcd_leader(self) -> str:
        """Return the name of the simulated etcd member that is the leader."""
        return self._etcd_leader

    def read_log(self, name: str, from_byte: int = 0) -> bytes:
        """Return a simulated node's events as JSON log lines, from offset `from_byte`."""
        node = self.world.nodes.get(name)
        entries = (
            Entry(at_ms, event.kind, event.detail, dict(event.facts), node=name)
            for at_ms, event in (node.log if node else ())
        )
        return b"".join(msgspec.json.encode(entry) + b"\n" for entry in entries)[from_byte:]

    def handover(self, leader: str) -> MoveReply:
        """Ask node `leader` to hand over its leadership, and return its reply."""
        return self._request_move(leader, lambda process: process.engine.handover(""))

    def switch_site(self, leader: str, site: str) -> MoveReply:
        """Ask node `leader` to make `site` the active site, and return its reply."""
        return self._request_move(leader, lambda process: process.engine.switch_site(site))

    def _request_move(
        self, node: str, request: Callable[[NodeIncarnation], Awaitable[MoveReply]]
    ) -> MoveReply:
        """Ask `node` for a handover or switchover, and return its reply."""
        loop, process = self.world.nodes[node].loop, self.world.nodes[node].running
        if loop is None or process is None:
            raise ClusterError(f"{node} is not running")
        return self._run_in_process(loop, lambda: request(process))

    def _run_in_process[T](self, loop: VirtualLoop, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` on a process's loop and advance time until it returns."""
        tasks: list[asyncio.Task[T]] = []

        async def await_work() -> T:
            """Await `work` inside a coroutine, so that it can run as a task."""
            return await work()

        loop.enter(lambda: tasks.append(loop.create_task(await_work())))
        self._wait_for("a response", lambda: tasks and tasks[0].done(), _RESPONSE_TIMEOUT_S)
        return tasks[0].result()

    # Machines -----------------------------------------------------------------------------------

    def replace_disk(self, node: str) -> None:
        """Give a stopped node an empty disk. Raises `ClusterError` if the node is running."""
        if self.world.nodes[node].up:
            raise ClusterError(f"{node} is running: its disk cannot be replaced; stop it first")
        self.world.nodes[node].lose_disk()

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        """Set or clear a disk fault. Permanent I/O errors are not supported."""
        disk = self.world.nodes[node].disk
        if fault is None:
            disk.repair()
        elif fault.io_error:
            raise NotAble("permanent disk failures are not simulated")
        else:
            self._commits_before[node] = disk.commits
            disk.fill(fault.full)
            disk.slow(fault.slow_sync_ms)

    def set_clock(self, node: str, offset_s: int) -> None:
        """Offset a node's wall clock from the true time by `offset_s` seconds."""
        self.world.nodes[node].clock_error_ms = offset_s * 1000.0

    def is_paused(self, name: str) -> bool:
        """Whether a simulated node, coordinator or etcd member is suspended."""
        if name in self._etcd:
            return name in self._etcd_paused
        loop = self._programs[name].loop
        return loop is not None and loop.paused

    def has_empty_disk(self, node: str) -> bool:
        """Whether the node's disk holds no log entries."""
        return not self.world.nodes[node].disk.entries

    def disk_fault_hit(self, node: str) -> bool:
        """Whether the node's disk is full or slow, and has had a write since the fault began."""
        disk = self.world.nodes[node].disk
        return (disk.is_full or disk.slow_ms > 0) and disk.commits > self._commits_before[node]

    def clock_is_offset(self, node: str, offset_s: int) -> bool:
        """Whether a node's wall clock differs from the true time by `offset_s` seconds."""
        return round((self.world.nodes[node].wall_ms() - self.world.wall_ms()) / 1000) == offset_s

    # The network --------------------------------------------------------------------------------

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """Replace the active impairments. Hosts fail over to a surviving switch instantly."""
        for each in wrong:
            if each.needs not in self.abilities or isinstance(each, SwitchLoss):
                self._lacks(Ability.LOSS)
        self._impairments = tuple(wrong)
        self._cut = {
            pair
            for each in wrong
            if isinstance(each, Cut)
            for pair in product(self._hosts_at(each.src), self._hosts_at(each.dst))
        }
        all_hosts = {TERMINALS, *self._etcd, *self._programs}
        for host in filter(self._is_unplugged, all_hosts):
            self._cut |= {pair for each in all_hosts for pair in ((host, each), (each, host))}
        self._update_etcd()
        network = self.world.network
        network.recover()
        for each in wrong:
            if isinstance(each, Delay):
                links = self._links(product(self._hosts_at(each.src), self._hosts_at(each.dst)))
                network.degrade(links, min_ms=each.delay_ms, max_ms=each.delay_ms + 2)

    def impairment_hit(self, impairment: Impairment) -> bool | None:
        """Whether a link cut or delay is in effect; None if the simulator cannot tell."""
        if not isinstance(impairment, Cut | Delay):
            return None
        links = self._links(product(self._hosts_at(impairment.src), self._hosts_at(impairment.dst)))
        network = self.world.network
        impaired = network.cut if isinstance(impairment, Cut) else set(network.special)
        return links <= impaired if links else None

    def _hosts_at(self, name: str) -> Collection[str]:
        """Return the names of the hosts at one end of a network fault, such as a whole site."""
        return (name,) if name == TERMINALS else self._resolve_names([name])

    def _is_unplugged(self, host: str) -> bool:
        """Whether every switch of the host's site is down or disconnected from the host."""
        for site in self.topology.sites:
            if host in self.topology.at(site.name):
                switches = [f"{SWITCH}{site.name}/{n}" for n in range(1, site.switches + 1)]
                return all(
                    SwitchDown(each) in self._impairments
                    or SwitchDown(each, host) in self._impairments
                    for each in switches
                )
        return False

    def _links(self, pairs: Iterable[tuple[str, str]]) -> set[tuple[str, str]]:
        """Translate (source, destination) process names to pairs of simulated host names."""
        world = self.world
        names = {name: [program.name] for name, program in self._programs.items()}
        names[TERMINALS] = [each.name for each in (*world.terminals, *world.probes)]
        return {
            link
            for src, dst in pairs
            for link in product(names.get(src, ()), names.get(dst, ()))
            if link[0] != link[1]
        }

    def _can_communicate(self, one: str, other: str) -> bool:
        """Whether neither direction between two hosts is cut."""
        return not {(one, other), (other, one)} & self._cut

    def _healthy_members(self) -> list[str]:
        """Return the running etcd members that can reach a majority of the etcd cluster."""
        running = [name for name in self._etcd if name in self._etcd_up - self._etcd_paused]
        return [
            name
            for name in running
            if sum(name == each or self._can_communicate(name, each) for each in running)
            >= majority(len(self._etcd))
        ]

    def _update_etcd(self) -> None:
        """Recompute etcd's leader and reachability. Call after any process or network change."""
        healthy_members, etcd, network = (
            self._healthy_members(),
            self.world.etcd,
            self.world.network,
        )
        if self._etcd_leader not in healthy_members:
            self._etcd_leader = ""
            etcd.begin_outage(refusing=not self._etcd_up, electing=bool(healthy_members))
            if healthy_members:
                self.world.timeline.after(_ELECTION_MS, self._elect_etcd_leader)
        cut = self._links(self._cut)
        for name, program in self._programs.items():
            if healthy_members and not any(
                self._can_communicate(name, member) for member in healthy_members
            ):
                cut |= {(program.name, ETCD), (ETCD, program.name)}
        if gone := network.cut - cut:
            network.restore_links(gone, "the network")
        if new := cut - network.cut:
            network.cut_links(new, "the network")

    def _elect_etcd_leader(self) -> None:
        """Elect the first healthy etcd member and end the outage, if etcd has no leader."""
        healthy_members = self._healthy_members()
        if healthy_members and not self._etcd_leader:
            self._etcd_leader = healthy_members[0]
            self.world.etcd.end_outage()


def _setup_from_topology(topology: Topology, terminals: int, rate: float) -> Setup:
    """Convert a topology to a `Setup` without background network, disk or etcd faults."""
    if any(site.batch_every_ms or site.services for site in topology.sites):
        raise NotAble(
            f"{topology.cluster}: batch replication and per-site services are not simulated"
        )
    other_places = topology.places()[len(topology.sites) :]
    sites = sorted(topology.sites, key=lambda site: site.name != topology.active_site)
    return Setup(
        sites={site.name: tuple(node.name for node in site.nodes) for site in sites},
        copies_min=topology.copies_min,
        timings=topology.timings,
        limits=topology.limits,
        witness=next(iter(other_places), ""),
        switching=topology.switching,
        profile=LinkProfile(late=0.0),
        disk=DiskProfile(stall=0.0),
        etcd=EtcdProfile(answer_lost=0.0, late=0.0),
        terminals=terminals,
        rate=rate,
        queue=1_000,  # queue arrivals so that downtime shows up as latency
    )
