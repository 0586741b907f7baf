"""Safety invariants within one replica (`check`) and across replicas (`InvariantChecker`)."""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from functools import lru_cache
from typing import Protocol

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    is_takeover_quorum,
    is_write_quorum,
)
from coordinator.election.messages import ChangeConfiguration
from node.replication.interface import Fenced, Output, ReadReady
from node.replication.leader import Leader
from node.replication.log import Entry, is_chain
from node.replication.messages import Ack, Append, Entries, Message, Mismatch, Offer, Promise
from node.replication.replica import Replica
from node.replication.takeover import Takeover

_is_chain = lru_cache(maxsize=64)(is_chain)
"""Every replica's log ends in the same immutable entries, one soon after the other."""


class Violation(AssertionError):
    """Raised when an invariant is violated. `invariant` is its name and `words` the details."""

    def __init__(self, invariant: str, words: str) -> None:
        super().__init__(invariant, words)
        self.invariant = invariant
        self.words = words

    def __str__(self) -> str:
        return f"{self.invariant}: {self.words}"


def check(replica: Replica, *, chain: bool = True) -> None:
    """Raise `Violation` if one replica's log indexes, epochs or role contradict each other.

    `chain` also verifies the last log hashes, which is slow and only needed after a write.
    """
    state, role, log = replica.state, replica.role, replica.state.log
    last_index = log.last_index
    if not state.applied <= state.apply_requested <= state.commit <= last_index:
        raise Violation(
            "replica",
            f"applied {state.applied} <= asked {state.apply_requested} <= commit {state.commit} "
            f"<= last {last_index}",
        )
    if log.base_index > state.applied and log.base_index != 0:
        raise Violation("replica", "the window starts above applied")
    if state.durable_index > last_index:
        raise Violation("replica", "durable beyond the log's end")
    if state.writes_persisted > state.writes_issued:
        raise Violation("replica", "persisted what was never issued")
    if log.last.epoch > state.promised:
        raise Violation("replica", "the log's epoch is above the promised one")
    if chain:
        tail = max(log.base_index, last_index - 4)
        if not _is_chain(tail, log.at(tail).hash, tuple(log.between(tail + 1, last_index))):
            raise Violation("replica", "the end of the log is not a chain")
    if isinstance(role, Leader):
        if role.epoch != state.promised:
            raise Violation("replica", "a leader that promised another epoch")
        if log.holds(role.start_index) and log.at(role.start_index).epoch != role.epoch:
            raise Violation("replica", "EpochStart is of another epoch")
        if state.identity.replica not in role.configuration.active_set:
            raise Violation("replica", "a leader outside the active set")
        if role.serving and state.commit < role.start_index:
            raise Violation("replica", "serving before EpochStart is committed")
        if log.base_index > state.durable_index:
            raise Violation("replica", "memory begins above what is on disk")
        for peer in role.peers.values():
            if peer.match > last_index:
                raise Violation("replica", f"{peer.node} matched beyond the log's end")
    elif isinstance(role, Takeover) and role.epoch != state.promised:
        raise Violation("replica", "a takeover that promised another epoch")


def check_integrity(replica: ReplicaId, output: Output, corrupt: Collection[Entry]) -> None:
    """Raise `Violation` if a replica applies or sends a log entry that is corrupt on its disk."""
    uses = [("applies", entry) for entry in output.apply]
    for send in output.send:
        if isinstance(send.message, Append | Entries):
            uses += [("sends", entry) for entry in send.message.entries]
    for action, entry in uses:
        if entry in corrupt:
            raise Violation("integrity", f"{replica} {action} the corrupt entry {entry.index}")


class DurableState(Protocol):
    """A replica's on-disk log (from index 1) and promise, as the invariant checker reads them."""

    entries: list[Entry]

    @property
    def promised(self) -> int:
        """Return the highest leader epoch that the replica has promised on disk."""
        ...


Disks = Mapping[ReplicaId, Sequence[Entry]]
"""Every replica's durable log from index 1 on; those of lost disks as they were last."""


class InvariantChecker:
    """Checks cluster-wide safety rules against the history of commits, leaders and promises."""

    def __init__(self) -> None:
        self.committed: dict[int, Entry] = {}
        self.committed_by: dict[int, int] = {}  # the lowest epoch that committed each index
        self.highest = 0  # the highest index ever committed
        self.leaders: dict[int, tuple[str, int]] = {}
        self.start_logs: dict[int, dict[int, bytes]] = {}
        self.sent_hashes: dict[int, dict[int, bytes]] = {}
        self.changes: dict[int, ChangeConfiguration] = {}  # each epoch's last set change
        self.reads: dict[tuple[str, int, int], int] = {}
        self.read_numbers: dict[tuple[str, int, int], int] = {}  # each read's sequence number
        self.acks: dict[int, dict[ReplicaId, int]] = {}  # by epoch: reads seen at the last Ack
        self.given_up: dict[bytes, Entry] = {}  # entries listed as lost by promotions, by hash
        self.promoted_at = 0
        self.configured_at = 0  # the etcd revision of the last configuration checked

    @property
    def last_committed(self) -> int:
        """The highest index any leader has committed."""
        if self.highest in self.committed:  # unless a forced failover has lost it
            return self.highest
        return max(self.committed, default=0)

    def record_read(self, name: str, incarnation: int, read: int) -> None:
        """Note the commit index when a read starts, to check later that it is not stale (R1)."""
        self.reads[name, incarnation, read] = self.last_committed
        self.read_numbers[name, incarnation, read] = len(self.read_numbers) + 1

    def check_response(self, terminal: str, index: int) -> None:
        """Check that a response received by `terminal` refers to a committed entry (C1)."""
        if index > self.highest:
            raise Violation(
                "C1", f"{terminal} got a response for {index}; commit index is {self.highest}"
            )

    def check_message(
        self, sender: ReplicaId, message: Message, promised: int, entries: Sequence[Entry]
    ) -> None:
        """Check an outgoing message against the sender's durable promise and log (D2, D3)."""
        match message:
            case Append():
                self._check_append(sender, message)
            case Ack():
                epoch, index = message.epoch, message.index
                self._check_promise(sender, epoch, promised)
                self.acks.setdefault(epoch, {})[sender] = len(self.read_numbers)
                if index > len(entries):
                    raise Violation("D2", f"{sender} acknowledged {index}, on disk: {len(entries)}")
                if index and self.sent_hashes.get(epoch, {}).get(index) != entries[index - 1].hash:
                    raise Violation("M1", f"{sender} acknowledged {index}, but its entry differs")
            case Promise():
                self._check_promised_log(sender, message, promised, entries)
            case Mismatch(epoch):
                self._check_promise(sender, epoch, promised)
            case _:
                pass

    def _check_append(self, sender: ReplicaId, append: Append) -> None:
        """Check that a leader sends only its own log's entry for each index (M3)."""
        began_with = self.start_logs.get(append.epoch, {})
        sent = self.sent_hashes.setdefault(append.epoch, {})
        hashes = [(append.prev_index, append.prev_hash)]
        for entry in append.entries:
            hashes.append((entry.index, entry.hash))
        for index, chain in hashes:
            if sent.setdefault(index, began_with.get(index, chain)) != chain:
                raise Violation("M3", f"{sender} sends another entry {index} than its log has")

    def check_fence(
        self, sender: ReplicaId, fenced: Fenced, promised: int, entries: Sequence[Entry]
    ) -> None:
        """Check that a replica fenced for a forced failover has its promise on disk (X4)."""
        if isinstance(fenced.promise, Promise):
            self._check_promised_log(sender, fenced.promise, promised, entries)

    def check_prune(self, replica: ReplicaId, index: int, members: Disks) -> None:
        """Check that `index` is committed and on every in-sync disk before it is pruned."""
        for member, entries in members.items():
            if index not in self.committed:
                raise Violation("pruning", f"{replica} prunes {index}, which is not committed")
            if len(entries) < index or entries[index - 1].hash != self.committed[index].hash:
                raise Violation("pruning", f"{replica} prunes {index}, {member} does not have it")

    def check_commit_quorum(
        self, leader: str, index: int, configuration: Configuration, disks: Disks
    ) -> None:
        """Check that a committed entry is on a write quorum (S1, S4, D4).

        `leader` must hold the leader key, so that no other node can have changed `configuration`.
        """
        self._check_write_quorum(f"{leader} commits", index, configuration, disks)

    def check_takeover_quorum(
        self, name: str, epoch: int, configuration: Configuration, promised: Mapping[ReplicaId, int]
    ) -> None:
        """Check that enough replicas recorded a new leader's epoch on disk to elect it (T4)."""
        promisers = [
            replica for replica, promised_epoch in promised.items() if promised_epoch >= epoch
        ]
        if not is_takeover_quorum(configuration, configuration.active_site, promisers):
            raise Violation(
                "T4", f"{name} leads {epoch}, promised on {_format_replicas(promisers)} only"
            )

    def check_change_request(
        self, leader: str, cover: int, chain: bytes, change: ChangeConfiguration, disks: Disks
    ) -> None:
        """Raise `Violation` unless a quorum of the proposed members has the log up to `cover`.

        `chain` is the hash of the entry at that index. This is rule S2.
        """
        holders = _holders(cover, chain, disks)
        if cover and not is_write_quorum(change.configuration, holders):
            raise Violation(
                "S2",
                f"{leader} asks for new sets, and has {cover} on {_format_replicas(holders)} only",
            )

    def check_copies_min(self, copies_min: int, cover: int, chain: bytes, disks: Disks) -> None:
        """Check that the log up to `cover` is on as many disks as a new `copies_min` says (E7)."""
        holders = _holders(cover, chain, disks)
        if len(holders) < copies_min:
            raise Violation(
                "E7", f"copies_min {copies_min}, but {cover} is on {_format_replicas(holders)} only"
            )

    def check_change_author(self, held: int, revision: int, configuration: Configuration) -> None:
        """Check that a membership change was requested by the leader of its epoch (E4)."""
        change = self.changes.get(held)
        if change is None or change.configuration != configuration:
            raise Violation(
                "E4", f"the sets changed at {revision} without a request from leader {held}"
            )

    def check_configuration(self, configuration: Configuration, disks: Disks) -> None:
        """Check that all committed entries are on a write quorum of a new configuration (S2)."""
        if self.committed:
            self._check_write_quorum(
                "the sets change at", self.last_committed, configuration, disks
            )

    def _check_write_quorum(
        self, what: str, index: int, configuration: Configuration, disks: Disks
    ) -> None:
        """Raise `Violation` unless the committed entry at `index` is on a write quorum."""
        holders = _holders(index, self.committed[index].hash, disks)
        if not is_write_quorum(configuration, holders):
            raise Violation(
                "write quorum", f"{what} {index}, which is on {_format_replicas(holders)} only"
            )

    def check_snapshot_install(
        self, replica: ReplicaId, promised: int, offer: Offer, disk: DurableState
    ) -> None:
        """Check that a snapshot is committed and discards no promise or committed entry (M4)."""
        known = self.committed.get(offer.index)
        if known is None or (known.epoch, known.hash) != (offer.entry_epoch, offer.hash):
            raise Violation(
                "M4", f"{replica} installs {offer.index}, which is not what was committed"
            )
        if promised < disk.promised:
            raise Violation("M4", f"{replica} would forget its promise of {disk.promised}")
        for entry in disk.entries[offer.index :]:
            committed = self.committed.get(entry.index)
            if committed is not None and committed.hash == entry.hash:
                raise Violation("M4", f"{replica} would drop {entry.index}, which is committed")

    def check_promotion(self, kept: Set[bytes], listed: Iterable[Entry], revision: int) -> None:
        """Raise `Violation` if a forced failover lost a committed entry unreported (X4).

        `kept` holds the hashes of the surviving entries, and `listed` the reported entries.
        """
        gone = {entry.hash: entry for entry in listed}
        lost = [index for index, entry in self.committed.items() if entry.hash not in kept]
        for index in lost:
            if self.committed[index].hash not in gone:
                raise Violation("X4", f"{index} was lost but is not in the loss report")
            del self.committed[index], self.committed_by[index]
        self.given_up |= gone
        self.promoted_at = revision
        self.reads = {read: min(at, self.last_committed) for read, at in self.reads.items()}

    def check_step(
        self,
        name: str,
        incarnation: int,
        replica: Replica,
        disk: Sequence[Entry],
        output: Output,
        promised: int = 0,
    ) -> None:
        """Check the safety invariants after a replica handles one input, and record its effects.

        `promised` and `disk` are its durable state.
        """
        role = replica.role
        for request in output.etcd_requests:
            if isinstance(request, ChangeConfiguration) and not request.switches:
                self.changes[request.epoch] = request
        if isinstance(role, Leader):
            if self.leaders.get(role.epoch) != (name, incarnation):
                self._check_new_leader(name, incarnation, role, replica, disk)
            self._check_pending_change(name, role)
            if output.apply and output.apply[-1].epoch != role.epoch:
                last = output.apply[-1]
                raise Violation(
                    "T7",
                    f"{name} leads {role.epoch} and commits up to {last.index}, of {last.epoch}",
                )
        for entry in output.apply:
            if entry.hash in self.given_up:
                if not isinstance(role, Leader) or role.epoch < self.promoted_at:
                    continue  # on an abandoned disk, or not known to have survived
                del self.given_up[entry.hash]  # a survivor had it after all
            known = self.committed.get(entry.index)
            if known is not None and known.hash != entry.hash:
                raise Violation("agreement", f"{name} applies another entry {entry.index}")
            if isinstance(role, Leader):
                self._record_commit(role.epoch, entry)
            elif known is None:
                raise Violation("M1", f"{name} applies {entry.index}, which no leader committed")
        for answer in output.responses:
            if isinstance(answer, ReadReady):
                self._check_read(name, incarnation, answer.read, replica)
            elif isinstance(answer, Fenced):
                self.check_fence(replica.state.me, answer, promised, disk)

    def _check_read(self, name: str, incarnation: int, read: int, replica: Replica) -> None:
        """Check that a read saw all earlier commits and was confirmed by a quorum (R1)."""
        asked_at, applied = self.reads[name, incarnation, read], replica.state.applied
        if applied < asked_at:
            raise Violation(
                "R1",
                f"{name} answers a read at {applied}; {asked_at} was committed when it was asked",
            )
        role, number = replica.role, self.read_numbers[name, incarnation, read]
        if isinstance(role, Leader):
            acks = self.acks.get(role.epoch, {})
            proven = {peer for peer, asked in acks.items() if asked >= number} | {replica.state.me}
            if not is_write_quorum(role.configuration, proven):
                raise Violation(
                    "R1",
                    f"{name} answers a read, and since it was asked had "
                    f"{_format_replicas(proven)} only",
                )

    def _check_new_leader(
        self, name: str, incarnation: int, role: Leader, replica: Replica, disk: Sequence[Entry]
    ) -> None:
        """Check that a new leader is its epoch's only one and has every committed entry."""
        other, other_incarnation = self.leaders.setdefault(role.epoch, (name, incarnation))
        if (other, other_incarnation) != (name, incarnation):
            raise Violation(
                "one leader an epoch",
                f"{name} (incarnation {incarnation}) leads {role.epoch}, "
                f"which {other} led in incarnation {other_incarnation}",
            )
        log = replica.state.log
        hashes = {entry.index: entry.hash for entry in disk[: log.base_index]}
        hashes |= {e.index: e.hash for e in log.between(log.base_index + 1, log.last_index)}
        self.start_logs[role.epoch] = hashes
        for index, entry in self.committed.items():
            # A superseded candidate may still become leader, but cannot commit.
            if self.committed_by[index] < role.epoch and hashes.get(index) != entry.hash:
                raise Violation("durability", f"{name} leads epoch {role.epoch} without {index}")

    def _check_pending_change(self, name: str, role: Leader) -> None:
        """Raise `Violation` if a leader abandons a membership change already sent to etcd (S4)."""
        sent, change = self.changes.get(role.epoch), role.change
        if sent is None or role.revision != sent.revision:
            return
        if change is None or change.target != sent.configuration:
            raise Violation("S4", f"{name} abandoned a set change that it sent to etcd")

    def _record_commit(self, epoch: int, entry: Entry) -> None:
        """Record a committed entry, and check that the leaders of later epochs have it."""
        if epoch >= self.committed_by.get(entry.index, epoch + 1):
            return
        self.committed[entry.index] = entry
        self.committed_by[entry.index] = epoch
        self.highest = max(self.highest, entry.index)
        for later, hashes in self.start_logs.items():
            if later > epoch and hashes.get(entry.index) != entry.hash:
                raise Violation(
                    "durability",
                    f"epoch {epoch} commits {entry.index}, the leader of {later} is without it",
                )

    def _check_promised_log(
        self, sender: ReplicaId, promise: Promise, promised: int, entries: Sequence[Entry]
    ) -> None:
        """Raise `Violation` if a replica's vote claims an epoch or log not yet on its disk (D3)."""
        self._check_promise(sender, promise.epoch, promised)
        disk = (entries[-1].epoch, entries[-1].index) if entries else (0, 0)
        end = promise.last_epoch, promise.last_index
        if disk < end:
            raise Violation("D3", f"{sender} promised a log up to {end}, its disk ends at {disk}")

    def _check_promise(self, sender: ReplicaId, epoch: int, promised: int) -> None:
        """Check that a replica's promise of `epoch` is on disk (D3)."""
        if promised < epoch:
            raise Violation("D3", f"{sender} promised {epoch}, its disk says {promised}")


def _holders(index: int, chain: bytes, disks: Disks) -> list[ReplicaId]:
    """Return the replicas that store the entry at `index` with this hash."""
    return [
        replica
        for replica, entries in disks.items()
        if len(entries) >= index and entries[index - 1].hash == chain
    ]


def _format_replicas(replicas: Iterable[ReplicaId]) -> str:
    """Format replica IDs as a sorted list for a violation message."""
    return " ".join(sorted(map(str, replicas))) or "no disk"
