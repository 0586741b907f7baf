"""An in-memory cluster of replicas whose network, disks and etcd the test controls.

Nothing happens by itself. Messages wait in `packets`, writes in each node's `unsynced`, etcd
requests in `requests`, and watch events in `watch_events`. `settle` and `run` deliver whatever is
not held back. The invariants of `loadtest.verification.simulator.invariants` are checked after
every step. Runs are deterministic, because there is no real clock and no randomness.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_takeover_quorum,
    plan_forced_failover,
)
from coordinator.election.messages import ConfigurationSeen
from deploy.operations.promotion_rules import choose_survivors
from kessai_wire.control_pb2 import FenceReply
from loadtest.verification.simulator.invariants import InvariantChecker, check
from node.replication import Identity, Log, Replica, Timings
from node.replication.interface import (
    Answer,
    Applied,
    Event,
    Fenced,
    FenceRequested,
    Input,
    Inquired,
    Install,
    Load,
    Loaded,
    Output,
    PeerRefused,
    Persisted,
    Proposed,
    Received,
    SnapshotFetched,
    SnapshotMade,
    SnapshotMissed,
    Tick,
    Write,
)
from node.replication.leader import Leader
from node.replication.log import BEGINNING, Entry
from node.replication.messages import Message, Offer, Promise
from tests.node.replication.fake_etcd import FakeEtcd, PlannedSwitch, Request, WatchEvent, unknown
from tests.node.replication.timings import default_timings

MAX_ROUNDS = 20_000
"""More steps than any settling needs: the replicas talk in circles."""


@dataclass(slots=True)
class Disk:
    """A node's durable state. Pruned entries are kept for the invariant checker only."""

    disk_id: str
    promised: int = 0
    revision: int = 0
    bound: bool = False
    applied: int = 0
    pruned: int = 0
    entries: list[Entry] = field(default_factory=list)

    def read(self, first: int, count: int) -> tuple[Entry, ...]:
        """Return the log entries from index `first` on, or none if that index was pruned."""
        return tuple(self.entries[first - 1 : first - 1 + count]) if first > self.pruned else ()

    def prune(self, index: int) -> None:
        """Prune the log up to `index`, but like the real store never beyond the applied index."""
        self.pruned = max(self.pruned, min(index, self.applied))

    def install(self, install: Install, entries: Iterable[Entry]) -> None:
        """Replace the ledger and log with a snapshot, atomically."""
        self.promised = max(self.promised, install.promised)
        self.revision = max(self.revision, install.configuration_revision)
        self.entries = list(entries)
        self.applied = self.pruned = install.offer.index

    def perform(self, write: Write) -> None:
        """Apply one storage write atomically."""
        self.promised = max(self.promised, write.promised)
        self.revision = max(self.revision, write.configuration_revision)
        if write.truncate_after is not None:
            del self.entries[write.truncate_after :]
        for entry in write.entries:
            assert entry.index == len(self.entries) + 1, "a write leaves a gap"
            self.entries.append(entry)


@dataclass(slots=True)
class Apply:
    """An entry for the ledger; `told` once the core has heard `Applied`, which may be early."""

    entry: Entry
    told: bool = False


@dataclass(frozen=True, slots=True)
class Prune:
    """The log is not needed up to this index."""

    index: int


@dataclass(frozen=True, slots=True)
class Promotion:
    """A forced failover to site `to` in progress (X4).

    Replicas are fenced at `fenced_at`, and `tickets` identifies those requests.
    `configuration` was read beforehand, at `revision`.
    """

    to: str
    fenced_at: int
    configuration: Configuration
    revision: int
    tickets: Mapping[int, ReplicaId]


class Packet(msgspec.Struct, frozen=True):
    number: int
    sender: ReplicaId
    target: str
    message: Message


@dataclass(slots=True)
class Node:
    """One node: its disk always, its replica while its process runs."""

    name: str
    site: str
    disk: Disk
    replica: Replica | None = None
    paused: bool = False
    life: int = 0
    unsynced: list[Write | Install | Apply | Prune] = field(default_factory=list)
    loads: list[Load] = field(default_factory=list)
    making: list[str] = field(default_factory=list)
    snapshot: Offer | None = None  # the file kept here, as it may be offered
    fetch: tuple[str, Offer] | None = None
    watch_events: list[WatchEvent] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    abandoned: int = 0

    @property
    def live(self) -> bool:
        """Whether the node is running and not paused."""
        return self.replica is not None and not self.paused

    @property
    def has_work(self) -> bool:
        """Whether a watch event, a disk operation or a snapshot is pending."""
        return bool(self.watch_events or self.unsynced or self.loads or self.making or self.fetch)

    @property
    def id(self) -> ReplicaId:
        """Return the replica id made of the node's name and its current disk."""
        return ReplicaId(self.name, self.disk.disk_id)


class SimulatedCluster:
    """A simulated cluster. `batches` gives asynchronous sites' intervals. Times are in ms."""

    def __init__(
        self,
        sites: Mapping[str, Sequence[str]],
        *,
        copies_min: int = 2,
        timings: Timings | None = None,
        active: str = "",
        batches: Mapping[str, int] | None = None,
    ) -> None:
        self.now = 0.0
        self.batches = batches or {}
        self.timings = timings or default_timings()
        self.nodes = {
            name: Node(name, site, Disk(f"d{name}"))
            for site, names in sites.items()
            for name in names
        }
        self.etcd = FakeEtcd(
            Configuration(
                "cluster",
                active or next(iter(sites)),
                {
                    site: frozenset(
                        self.nodes[name].id for name in names if site not in self.batches
                    )
                    for site, names in sites.items()
                },
                copies_min,
            )
        )
        self.checker = InvariantChecker()
        self.packets: list[Packet] = []
        self.requests: list[Request] = []
        self.cut: set[tuple[str, str]] = set()
        self.slow_disks: set[str] = set()
        self.sync_rounds = 1  # how many rounds of messages pass from one sync of a disk to the next
        self.etcd_down = False
        self.etcd_cut: set[str] = set()
        self.slow_fetches: set[str] = set()
        self.files: dict[tuple[int, bytes], tuple[Entry, ...]] = {}
        self.lost: dict[ReplicaId, Disk] = {}
        self.outside: list[PlannedSwitch] = []
        self.sound = True  # no step has broken an invariant
        self._numbers = 0
        self._rounds = 0
        self._tickets = 0
        for name in self.nodes:
            self.restart(name)

    # -- one thing at a time --------------------------------------------------------------------

    def step(self, name: str, input: Input) -> Output:
        """Pass one input to a node's replica, check its invariants, and perform its output."""
        node = self.nodes[name]
        replica = self.replica(name)
        if isinstance(input, Inquired):
            self.checker.record_read(name, node.life, input.read)
        self.sound = False
        output = replica.step(input, self.now)
        check(replica)
        self._perform(node, replica, output)
        self.sound = True
        return output

    def replica(self, name: str) -> Replica:
        """The node's replica; the node must be running and not paused."""
        node = self.nodes[name]
        assert node.replica is not None, f"{name} is not running"
        assert not node.paused, f"{name} is paused"
        return node.replica

    def leading(self, name: str) -> Leader:
        """Return the role of node `name`, asserting that it is the leader."""
        role = self.replica(name).role
        assert isinstance(role, Leader), f"{name} is {role.role}"
        return role

    def tick(self, *names: str, ms: float = 0.0) -> None:
        """Let time pass, then tick these nodes, or all."""
        self.now += ms
        for name in names or self.live():
            self.step(name, Tick())

    def propose(self, name: str, payload: bytes = b"") -> int:
        self._tickets += 1
        self.step(name, Proposed(self._tickets, payload or b"p%d" % self._tickets))
        return self._tickets

    def inquire(self, name: str) -> int:
        """Start a linearizable read on node `name`, and return the read's id."""
        self._tickets += 1
        self.step(name, Inquired(self._tickets))
        return self._tickets

    def deliver(self, packet: Packet, *, keep: bool = False) -> None:
        """Deliver one message (with `keep`, a copy of it). To a dead node it is lost."""
        if not keep:
            self.packets.remove(packet)
        if self.nodes[packet.target].replica is not None:
            self.step(packet.target, Received(packet.sender, packet.message))

    def select(
        self, sender: str = "", target: str = "", kind: type[object] = object
    ) -> list[Packet]:
        """Return the in-flight packets that match the given sender, target and message type."""
        return [
            packet
            for packet in self.packets
            if sender in ("", packet.sender.node)
            and target in ("", packet.target)
            and isinstance(packet.message, kind)
        ]

    def deliver_all(self, sender: str = "", target: str = "", kind: type[object] = object) -> int:
        """Deliver the given packets in the order sent, and return how many were delivered.

        The messages that they cause are not delivered.
        """
        selected = [p for p in self.select(sender, target, kind) if not self.nodes[p.target].paused]
        for packet in selected:
            self.deliver(packet)
        return len(selected)

    def apply(self, name: str) -> int:
        """Report queued entries as applied, without syncing them; return how many."""
        told = 0
        for operation in list(self.nodes[name].unsynced):
            if isinstance(operation, Apply) and not operation.told:
                operation.told = True
                told += 1
                self.step(name, Applied(operation.entry.index))
        return told

    def persist(self, name: str, count: int | None = None) -> int:
        """Sync the first `count` waiting writes and applies, or all, as one transaction."""
        node = self.nodes[name]
        batch = node.unsynced[:count]
        applied = number = 0
        for operation in batch:
            if isinstance(operation, Write | Install):
                number = operation.number
            elif isinstance(operation, Apply) and not operation.told:
                operation.told = True
                applied = operation.entry.index
        if applied:
            self.step(name, Applied(applied))  # may ask for more, which is not in this batch
        del node.unsynced[: len(batch)]
        for operation in batch:
            match operation:
                case Write():
                    node.disk.perform(operation)
                case Install(_, promised, _, offer):
                    self.checker.check_snapshot_install(node.id, promised, offer, node.disk)
                    node.disk.install(operation, self.files[offer.index, offer.hash])
                case Prune(index):
                    node.disk.prune(index)
                case Apply(entry):
                    node.disk.applied = entry.index
        if number:
            self.step(name, Persisted(number))
        return len(batch)

    def load(self, name: str) -> int:
        """Complete the node's pending log reads; return how many."""
        node = self.nodes[name]
        loads, node.loads = node.loads, []
        for load in loads:
            self.step(name, Loaded(load, node.disk.read(load.first, 8)))
        return len(loads)

    # -- snapshots ------------------------------------------------------------------------------

    def make_snapshots(self, name: str) -> int:
        """Create the requested snapshots, reusing the last if still valid; return how many."""
        node, disk = self.nodes[name], self.nodes[name].disk
        peers, node.making = node.making, []
        if peers and disk.applied and (node.snapshot is None or node.snapshot.index < disk.pruned):
            last = disk.entries[disk.applied - 1]
            node.snapshot = Offer(0, last.index, last.epoch, last.hash)
            self.files[last.index, last.hash] = tuple(disk.entries[: disk.applied])
        for peer in peers if node.snapshot is not None else ():
            made = node.snapshot
            assert made is not None
            self.step(name, SnapshotMade(peer, made.index, made.entry_epoch, made.hash))
        return len(peers)

    def fetch(self, name: str, *, whole: bool = True) -> bool:
        """Finish the node's snapshot download, which fails if the source is unreachable."""
        node = self.nodes[name]
        if node.fetch is None:
            return False
        (source, offer), node.fetch = node.fetch, None
        kept = self.nodes[source].snapshot
        reached = self.nodes[source].live and (source, name) not in self.cut
        if whole and reached and kept is not None and kept.hash == offer.hash:
            self.step(name, SnapshotFetched(offer))
        else:
            self.step(name, SnapshotMissed(offer, "cut short"))
        return True

    # -- etcd -----------------------------------------------------------------------------------

    def execute(self, request: Request) -> None:
        """Execute a request in etcd, without delivering the response yet."""
        self.etcd.execute(request)
        self._queue_watch_events()

    def answer(self, request: Request, *, known: bool = True) -> None:
        """Deliver etcd's response, or an unknown outcome that leaves the request pending."""
        if known:
            self.requests.remove(request)
        answer = self.etcd.answer(request) if known else unknown(request.ask)
        node = self.nodes[request.node]
        if answer is not None and node.life == request.life and node.replica is not None:
            self.step(request.node, answer)

    def watch(self, name: str, count: int | None = None) -> int:
        """Deliver the node's first `count` pending watch events; return how many."""
        node = self.nodes[name]
        news = node.watch_events[:count]
        del node.watch_events[: len(news)]
        for event in news:
            self.step(name, event)
        return len(news)

    def expire(self, name: str) -> None:
        """Expire the node's etcd lease, which deletes the leader key if the node holds it."""
        held = self.etcd.leader
        if held is not None and held.node == name:
            self.etcd.delete_leader()
            self._queue_watch_events()

    def plan_switch(self, to: str) -> PlannedSwitch | None:
        """Plan a coordinator's site switch, and queue it in `outside` without sending it."""
        planned = self.etcd.plan_switch(to)
        if planned is not None:
            self.outside.append(planned)
        return planned

    def switch(self, outside: PlannedSwitch) -> bool:
        """Apply a coordinator's planned site switch in etcd; return whether its guard held (E5)."""
        self.outside.remove(outside)
        made = self.etcd.switch_from_outside(outside)
        self._queue_watch_events()
        return made

    def fence(self, name: str, epoch: int) -> int:
        """Ask node `name` to promise a forced failover's `epoch`; return the request's ticket."""
        self._tickets += 1
        self.step(name, FenceRequested(self._tickets, epoch))
        return self._tickets

    def begin_promotion(self, to: str, asked: Iterable[str] | None = None) -> Promotion:
        """Start a forced failover: take the leader key and fence the live or given nodes (X4)."""
        etcd = self.etcd
        configuration, revision = etcd.configuration, etcd.configuration_revision
        epoch = etcd.take_key()
        self._queue_watch_events()
        names = self.live() if asked is None else asked
        tickets = {self.fence(name, epoch): self.nodes[name].id for name in names}
        return Promotion(to, epoch, configuration, revision, tickets)

    def fenced(self, promotion: Promotion) -> dict[ReplicaId, Promise]:
        """The promises received so far for a forced failover, by replica."""
        return {
            node.id: answer.promise
            for node in self.nodes.values()
            for answer in node.answers
            if isinstance(answer, Fenced)
            and promotion.tickets.get(answer.ticket) == node.id
            and isinstance(answer.promise, Promise)
        }

    def promote(self, promotion: Promotion, *, fenced: bool = True, guarded: bool = True) -> bool:
        """Commit a forced failover if fencing is complete, and list the lost entries (X4).

        Tests turn off `fenced` or `guarded` to show why those conditions are needed.
        """
        old, to = promotion.configuration, promotion.to
        vowed = self.fenced(promotion)
        former = old.active_site
        there = {node.id: node.replica for node in self.nodes.values() if node.site == former}
        off = not any(there.values()) and is_takeover_quorum(old, former, there)
        if fenced and not (is_takeover_quorum(old, former, vowed) or off):
            return False
        answers = {
            replica.node: FenceReply(
                promised=True,
                disk_id=replica.disk,
                last_epoch=end.last_epoch,
                last_index=end.last_index,
                commit_index=end.commit_index,
            )
            for replica, end in vowed.items()
            if self.nodes[replica.node].site == to
        }
        ends = choose_survivors(answers, old.given_up)
        if ends is None:
            return False
        shortest = next(
            replica
            for replica in ends.survivors
            if vowed[replica].last_epoch == ends.epoch and vowed[replica].last_index >= ends.index
        )
        kept = {entry.hash for entry in self.nodes[shortest.node].disk.entries[: ends.index]}
        # By hash, not by index: what the survivors have at an index may never have been settled.
        listed = [
            entry
            for node in self.nodes.values()
            if node.site == former and (node.id in vowed or off)
            for entry in node.disk.entries[
                : vowed[node.id].last_index if node.id in vowed else None
            ]
            if entry.hash not in kept
        ]
        # All that could ever show what is given up, and whoever in `to` did not say where it ends.
        unheard = {node.id for node in self.nodes.values() if node.name not in answers}
        planned = plan_forced_failover(old, to, ends.survivors, unheard)
        held = promotion.fenced_at if guarded else None
        made = self.etcd.promote(planned, promotion.revision, held)
        if made:
            self.checker.check_promotion(kept, listed, self.etcd.revision)
            self._queue_watch_events()
        return made

    def reconfigure(self, configuration: Configuration) -> None:
        """Replace the configuration and delete the leader key, as an operator would (E5)."""
        self.etcd.switch(configuration)
        self._queue_watch_events()

    # -- processes and disks --------------------------------------------------------------------

    def crash(self, name: str, *, refuse: bool = False) -> None:
        """Kill a node, losing its unsynced writes. With `refuse`, peers notice at once."""
        node = self.nodes[name]
        node.replica, node.paused = None, False
        node.unsynced.clear()
        node.loads.clear()
        node.making.clear()
        node.fetch = None
        node.watch_events.clear()
        if refuse:
            for other in self.live():
                self.step(other, PeerRefused(name))

    def restart(self, name: str) -> None:
        """Start a new incarnation from the node's disk, and queue etcd's state for it."""
        node = self.nodes[name]
        disk = node.disk
        node.life += 1
        # Every other restart reads only the tail of the log into memory, as a long log has it.
        base = disk.applied if node.life % 2 == 0 else disk.pruned
        at = disk.entries[base - 1] if base else BEGINNING
        share = sorted(self.nodes).index(name) / len(self.nodes)
        node.replica = Replica(
            Identity(
                node.id,
                node.site,
                {other.name: other.site for other in self.nodes.values() if other is not node},
                f"life{node.life}",
                self.batches,
            ),
            self.timings,
            lambda: share,
            Log(at, disk.entries[base:]),
            now=self.now,
            promised=disk.promised,
            revision=disk.revision,
            applied=disk.applied,
            bound=disk.bound,
            pruned=disk.pruned,
        )
        node.watch_events = [self.etcd.configuration_seen(), self.etcd.leader_seen()]

    def pause(self, name: str) -> None:
        """Pause a node, so that its inputs wait until it is resumed."""
        self.nodes[name].paused = True

    def wake(self, name: str) -> None:
        """Resume a paused node."""
        self.nodes[name].paused = False

    def lose_disk(self, name: str) -> None:
        """Replace a stopped node's disk with an empty one that has another id (D6)."""
        node = self.nodes[name]
        assert node.replica is None, "stop it first"
        self.lost[node.id] = node.disk
        node.disk = Disk(f"{node.disk.disk_id}'")
        node.snapshot = None

    def isolate(self, name: str) -> None:
        """Cut the node off from its peers, not from etcd."""
        for other in self.nodes:
            self.cut |= {(name, other), (other, name)}

    def heal(self) -> None:
        """Restore all links, disks and etcd, and resume paused nodes."""
        self.cut.clear()
        self.slow_disks.clear()
        self.slow_fetches.clear()
        self.etcd_down = False
        self.etcd_cut.clear()
        for name in self.nodes:
            self.wake(name)

    # -- everything at once ---------------------------------------------------------------------

    def live(self) -> list[str]:
        """Return the names of the nodes that are running and not paused."""
        return [name for name, node in self.nodes.items() if node.live]

    def settle(self) -> None:
        """Deliver all messages, writes and etcd responses that are not blocked, until idle."""
        for _ in range(MAX_ROUNDS):
            if not self._advance():
                return
        raise AssertionError("the world does not come to rest")

    def run(self, ms: float, step_ms: float = 10.0) -> None:
        """Let `ms` pass, with a tick of every live node each `step_ms`."""
        end = self.now + ms
        while self.now < end:
            self.tick(ms=step_ms)
            self.settle()

    def run_until(
        self, reached: Callable[[], bool], limit_ms: float = 30_000, step_ms: float = 10.0
    ) -> None:
        """Let time pass until `reached`; fails when it takes longer than the limit."""
        end = self.now + limit_ms
        while not reached():
            assert self.now < end, "it never happened"
            self.run(step_ms, step_ms)

    def serving(self) -> list[str]:
        """Return the names of the live nodes that are serving as leader."""
        return [name for name in self.live() if self.replica(name).serving]

    def elect(self, name: str) -> None:
        """Make `name` win the election on an idle cluster, and run until it serves."""
        for node in self.nodes:
            if self.nodes[node].live:
                self.watch(node)
        others = [other for other in self.live() if other != name]
        held = [packet for other in others for packet in self.select(other)]
        assert not held, "elect from a world at rest"
        for _ in range(20):
            if not self.requests:
                self.tick(name, ms=10)
        self.settle()
        self.run_until(lambda: self.serving() == [name], 1000)

    def _advance(self) -> bool:
        """Run one round of the pending etcd, disk and network work that is not blocked."""
        moved = 0
        self._rounds += 1
        for request in list(self.requests):
            if self.etcd_down or request.node in self.etcd_cut:
                continue
            if not request.executed:
                self.execute(request)
            if not self.nodes[request.node].paused:
                self.answer(request)
                moved += 1
        for name in self.live():
            if not self.nodes[name].has_work:
                continue
            if not self.etcd_down and name not in self.etcd_cut:
                moved += self.watch(name)
            moved += self.load(name)
            moved += self.make_snapshots(name)
            if name not in self.slow_fetches:
                moved += self.fetch(name)
            if name not in self.slow_disks:
                synced = self._rounds % self.sync_rounds == 0
                moved += self.persist(name) if synced else len(self.nodes[name].unsynced)
                moved += self.apply(name)
        for packet in list(self.packets):
            if (packet.sender.node, packet.target) in self.cut:
                self.packets.remove(packet)
            elif not self.nodes[packet.target].paused:
                self.deliver(packet)
                moved += 1
        return moved > 0

    def _perform(self, node: Node, replica: Replica, output: Output) -> None:
        """Queue the messages, disk work and other actions in a replica's output."""
        if replica.state.bound:
            node.disk.bound = True  # durable before the first promise (E1)
        node.unsynced.extend(output.persist)
        for send in output.send:
            self._numbers += 1
            self.packets.append(Packet(self._numbers, node.id, send.node, send.message))
            self.checker.check_message(node.id, send.message, node.disk.promised, node.disk.entries)
        node.unsynced.extend(map(Apply, output.apply))
        node.loads.extend(output.load)
        if output.prune:
            self._check_pruning(node, output.prune)
            assert node.replica is not None
            index = node.replica.state.limit_to_holds(output.prune, node.disk.pruned)
            node.unsynced.append(Prune(index))
        node.making.extend(output.make_snapshot)
        for source, offer in output.fetch_snapshot:
            node.fetch = source, offer
        node.answers.extend(output.responses)
        node.events.extend(output.events)
        node.abandoned += output.abandon
        for ask in output.etcd_requests:
            self._numbers += 1
            self.requests.append(Request(self._numbers, node.name, node.id, node.life, ask))
        disk = node.disk
        self.checker.check_step(node.name, node.life, replica, disk.entries, output, disk.promised)
        if output.apply and isinstance(replica.role, Leader):
            self._check_commit(node, replica.role.epoch, output.apply[-1].index)

    def _check_commit(self, node: Node, epoch: int, index: int) -> None:
        """Check that an index committed by the leader key's holder is on a write quorum."""
        held = self.etcd.leader
        if held is not None and held.epoch == epoch:
            self.checker.check_commit_quorum(
                node.name, index, self.etcd.configuration, self._disks()
            )

    def _disks(self) -> dict[ReplicaId, list[Entry]]:
        """Return the log entries on each replica's disk, including lost disks."""
        disks = {other.id: other.disk.entries for other in self.nodes.values()}
        return disks | {replica: disk.entries for replica, disk in self.lost.items()}

    def _check_pruning(self, node: Node, index: int) -> None:
        """Check a node's request to prune its log against the logs on all members' disks."""
        if node.id in self.etcd.configuration.given_up:
            return  # whatever it does, nobody asks for it any more
        members = self.etcd.configuration.members
        disks = {other.id: other.disk.entries for other in self.nodes.values()}
        self.checker.check_prune(node.id, index, {m: disks[m] for m in members if m in disks})

    def _queue_watch_events(self) -> None:
        news, self.etcd.watch_events = self.etcd.watch_events, []
        if any(isinstance(each, ConfigurationSeen) for each in news):
            self.checker.check_configuration(self.etcd.configuration, self._disks())
        for node in self.nodes.values():
            if node.replica is not None:
                node.watch_events.extend(news)


def events(node: Node, kind: str) -> list[str]:
    """Return the details of the node's replication events of one kind."""
    return [event.detail for event in node.events if event.kind == kind]


def payloads(entries: Iterable[Entry]) -> list[bytes]:
    return [entry.payload for entry in entries]
