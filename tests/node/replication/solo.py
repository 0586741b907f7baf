"""A harness for one replica, whose peers' messages the test supplies.

By default the replica is `a1` of `{a1, a2, a3}` in site `a`.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, overload

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import Campaign, ConfigurationSeen, LeaderSeen, Won
from loadtest.verification.simulator.invariants import check
from node.replication import Identity, Log, Replica, Timings
from node.replication.follower import Follower
from node.replication.interface import Applied, Input, Output, Persisted, Proposed, Received, Tick
from node.replication.leader import Leader
from node.replication.log import BEGINNING, GENESIS_HASH, Entry, chain_hash
from node.replication.messages import Ack, Append, Message, Promise
from tests.node.replication.timings import default_timings

A1, A2, A3 = (ReplicaId(name, f"d{name}") for name in ("a1", "a2", "a3"))
REVISION = 5
CONFIGURATION = Configuration("cluster", "a", {"a": frozenset({A1, A2, A3})}, 2)
B1, B2 = (ReplicaId(name, f"d{name}") for name in ("b1", "b2"))
TWO_SITES = Configuration("cluster", "a", {"a": frozenset({A1, A2}), "b": frozenset({B1, B2})}, 2)


def chain(*epochs: int, after: Entry | None = None, mark: str = "") -> tuple[Entry, ...]:
    """Build consecutive entries with these epochs. `mark` varies their payloads."""
    index, previous = (after.index, after.hash) if after else (0, GENESIS_HASH)
    entries: list[Entry] = []
    for epoch in epochs:
        index += 1
        payload = f"{epoch}.{index}{mark}".encode()
        previous = chain_hash(previous, index, epoch, payload)
        entries.append(Entry(index, epoch, payload, previous))
    return tuple(entries)


def append(
    epoch: int,
    entries: Iterable[Entry] = (),
    *,
    after: Entry | None = None,
    commit: int = 0,
    round: int = 1,
) -> Append:
    """Build an Append of `entries` that follow `after`, or start the log if it is None."""
    index, of_epoch, hash_ = (
        (after.index, after.epoch, after.hash) if after else (0, 0, GENESIS_HASH)
    )
    return Append(epoch, round, index, of_epoch, hash_, tuple(entries), commit)


class ReplicaHarness:
    """One replica with a manual clock. `outputs` collects the output of every step."""

    def __init__(
        self,
        entries: Iterable[Entry] = (),
        *,
        promised: int = 0,
        applied: int = 0,
        revision: int = REVISION,
        configuration: Configuration | None = CONFIGURATION,
        me: ReplicaId = A1,
        peers: dict[str, str] | None = None,
        timings: Timings | None = None,
        base: Entry | None = None,
        pruned: int = 0,
        batches: dict[str, int] | None = None,
    ) -> None:
        self.now = 1000.0
        self.configuration = configuration or CONFIGURATION
        others = {name: "a" for name in ("a1", "a2", "a3") if name != me.node}
        self.replica = Replica(
            Identity(me, me.node[0], peers if peers is not None else others, "life", batches or {}),
            timings or default_timings(),
            lambda: 0.5,
            Log(base or BEGINNING, entries),
            now=self.now,
            promised=promised,
            revision=revision,
            applied=applied,
            bound=configuration is not None,
            pruned=pruned,
        )
        self.state = self.replica.state
        self.outputs: list[Output] = []
        if configuration is not None:
            self.feed(ConfigurationSeen(configuration, revision))
            self.persist()

    @classmethod
    def of_two_sites(
        cls,
        entries: Iterable[Entry] = (),
        *,
        me: ReplicaId = A1,
        promised: int = 0,
        configuration: Configuration = TWO_SITES,
        timings: Timings | None = None,
    ) -> ReplicaHarness:
        """Build a replica of a cluster with `{a1, a2}` active and `{b1, b2}` as standby."""
        peers = {other.node: other.node[0] for other in (A1, A2, B1, B2) if other != me}
        return cls(
            entries,
            me=me,
            promised=promised,
            peers=peers,
            configuration=configuration,
            timings=timings,
        )

    def follow(self, epoch: int) -> None:
        """Make the replica follow a1 as the leader of `epoch`."""
        self.feed(LeaderSeen(epoch, "a1", "da1", epoch))
        self.receive(A1, append(epoch))
        self.persist()

    def feed(self, input: Input, ms: float = 0.0) -> Output:
        """Advance the clock by `ms`, step the replica, and check its invariants."""
        self.now += ms
        output = self.replica.step(input, self.now)
        check(self.replica)
        self.outputs.append(output)
        return output

    def receive(self, sender: ReplicaId, message: Message, ms: float = 0.0) -> Output:
        """Deliver a peer's message to the replica, and return the replica's output."""
        return self.feed(Received(sender, message), ms)

    def acked(self, *peers: ReplicaId, index: int | None = None) -> Output:
        """Deliver Acks up to `index` (default: the whole log); return the last output."""
        reached = self.state.log.last_index if index is None else index
        output = Output()
        for peer in peers:
            output = self.receive(peer, Ack(self.leader.epoch, self.leader.round, reached))
        return output

    def tick(self, ms: float = 0.0) -> Output:
        return self.feed(Tick(), ms)

    def persist(self) -> Output:
        """Report all of the replica's disk writes as durable, and return its output."""
        return self.feed(Persisted(self.state.writes_issued))

    @property
    def last_write(self) -> int:
        """Return the number of the last disk write that the replica issued."""
        return self.state.writes_issued

    @property
    def follower(self) -> Follower:
        """Return the replica's role, asserting that it is a follower."""
        assert isinstance(self.replica.role, Follower)
        return self.replica.role

    @property
    def leader(self) -> Leader:
        """Return the replica's role, asserting that it is the leader."""
        assert isinstance(self.replica.role, Leader)
        return self.replica.role

    def campaign(self) -> Campaign:
        """Report the leader key as absent, and tick until the replica campaigns."""
        self.feed(LeaderSeen(0, "", "", self.state.promised + REVISION))
        return self.next_campaign()

    def next_campaign(self) -> Campaign:
        """Tick until the replica campaigns, and return its request."""
        for _ in range(500):
            for ask in self.tick(10).etcd_requests:
                assert isinstance(ask, Campaign)
                return ask
        raise AssertionError("it does not campaign")

    def win(self, epoch: int) -> Output:
        """Make the replica campaign and win the election, which starts its takeover."""
        attempt = self.campaign().attempt
        return self.feed(Won(attempt, epoch, self.configuration, REVISION))

    def lead(self, epoch: int) -> Leader:
        """Win the election and complete the takeover, with nothing committed yet."""
        self.win(epoch)
        self.persist()
        self.receive(A2, Promise(epoch, 0, 0, 0))
        return self.leader

    def serve(self, epoch: int, *, acks: bool = True) -> Leader:
        """Become a serving leader. With `acks`, a2 and the standby acknowledge EpochStart."""
        leader = self.lead(epoch)
        self.persist()
        if acks:
            for peer in (A2, *sorted(self.configuration.in_sync.get("b", ()))):
                self.receive(peer, Ack(epoch, leader.round, leader.start_index))
        self.feed(Applied(leader.start_index))
        assert self.replica.serving
        return leader


def won(entries: Iterable[Entry] = (), epoch: int = 10, **more: Any) -> ReplicaHarness:
    """A replica that has won `epoch`, persisted its promise, and awaits its peers' promises."""
    solo = ReplicaHarness(entries, **{"promised": 3, **more})
    solo.win(epoch)
    solo.persist()
    return solo


def serving(*payloads: bytes, **more: Any) -> ReplicaHarness:
    """A serving leader of epoch 10 that has just received these proposals."""
    solo = ReplicaHarness(**more)
    solo.serve(10)
    for ticket, payload in enumerate(payloads, 1):
        solo.feed(Proposed(ticket, payload))
    return solo


def until(reached: Callable[[], bool]) -> Iterator[None]:
    """Yield loop iterations until `reached` is true; fail after 500."""
    for _ in range(500):
        if reached():
            return
        yield
    raise AssertionError("it never happened")


@overload
def sent(output: Output) -> list[Message]: ...
@overload
def sent[Kind](output: Output, kind: type[Kind], target: str = "") -> list[Kind]: ...
def sent(output: Output, kind: type[Any] = object, target: str = "") -> list[Any]:
    """The messages of a kind in an output, for one target or all."""
    return [
        send.message
        for send in output.send
        if isinstance(send.message, kind) and target in ("", send.node)
    ]
