"""The replica state that all roles share: promise, log, durability and configuration.

`State.send_when_durable` withholds a Promise, Ack or Mismatch until all earlier writes are
durable (D2, D3). Roles never send these messages in any other way.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence

import msgspec

from coordinator.configuration import Configuration, ReplicaId
from node.replication.interface import Event, Fenced, HaltCause, Install, Output, Send, Write
from node.replication.log import BEGINNING, Entry, Log, is_chain
from node.replication.messages import Ack, LogHold, Message, Mismatch, Offer, Promise


class ProtocolViolation(Exception):
    """A protocol invariant is broken on this replica, which must halt (M2)."""

    cause: HaltCause = HaltCause.PROTOCOL_VIOLATION


class DiscardedEntries(ProtocolViolation):
    """This replica's log has entries that a forced failover discarded (X4)."""

    cause = HaltCause.DISCARDED


class PeerViolation(Exception):
    """A peer sent a message that the protocol forbids; both are rejected (M2)."""


BUSY_DISK_MS = 1500.0
"""Minimum hung-disk timeout. One write can take this long on a busy shared disk."""


LASTING_MS = 2000.0
"""Minimum time after which a fault counts as lasting. A busy host can stall for less."""

_STEPS = 8
"""Prune only when it frees at least 1/`_STEPS` of the retained entries."""

_WITHHELD_MAX = 256
"""Beyond this many withheld replies, as during an installation, one replaces the one before it."""


class Timings(msgspec.Struct, frozen=True):
    """Timeouts and size limits of the replication core. They affect liveness, never safety.

    The defaults of those that can be configured are in `node.settings`.
    """

    heartbeat_ms: int
    suspicion_ms: int
    eviction_ms: int
    etcd_deadline_ms: int
    handover_ms: int
    retransmit_ms: int
    append_bytes: int
    entries_in_memory: int
    log_keep_entries: int
    max_appends_in_flight: int = 8
    log_keep_absent_ms: int = 0

    @property
    def watchful_ms(self) -> float:
        """Return the silence after which a peer counts as late, though not yet as failed.

        This comes ahead of suspicion.
        """
        return max(2 * self.heartbeat_ms, 0.75 * self.suspicion_ms)

    @property
    def lasting_ms(self) -> float:
        """Return the time after which lateness (S8) or a leader's stall (T11) has consequences."""
        return max(LASTING_MS, 2 * self.eviction_ms)


class Identity(msgspec.Struct, frozen=True):
    """A replica's id, site and peers, fixed for the lifetime of the process.

    `incarnation` is a random id. `peers` maps node names to sites. `batches` maps asynchronous
    standby sites to their replication interval in milliseconds (X6).
    """

    replica: ReplicaId
    site: str
    peers: Mapping[str, str]
    incarnation: str
    batches: Mapping[str, int] = msgspec.field(default_factory=dict)

    def batch_every_ms(self, node: str) -> int:
        """Return the interval between log batches sent to a standby peer; 0 if synchronous.

        It applies while our site is active.
        """
        site = self.peers.get(node, self.site)
        return 0 if site == self.site else self.batches.get(site, 0)


class State(msgspec.Struct):
    """The replica state that all roles share. Always `applied <= commit <= last index`.

    - `random`: returns floats in [0, 1).
    - `revision`: the highest configuration revision seen.
    - `writes_promised`: the promised epoch in the last write issued.
    - `floor`: the last entry that this process knows to be durable on all members (D5).
    - `pruned`: the log on disk may start as late as after this index.
    - `holds`: what the current or last leader wants retained nevertheless (M6).
    - `fetching`, `missed`: the snapshot being downloaded, and consecutive failures (M4).
    - `disk_done_at`: when the disk last completed a write or had none (T10).
    """

    identity: Identity
    timings: Timings
    random: Callable[[], float]
    log: Log
    promised: int = 0
    revision: int = 0
    bound: bool = False
    configuration: Configuration | None = None
    commit: int = 0
    applied: int = 0
    apply_requested: int = 0
    durable_index: int = 0
    writes_issued: int = 0
    writes_persisted: int = 0
    writes_promised: int = 0
    attempts: int = 0
    last_change: str = ""
    last_set_change: str = ""
    pruned: int = 0
    holds: tuple[LogHold, ...] = ()
    floor: Entry = BEGINNING
    fetching: Offer | None = None
    missed: int = 0
    disk_done_at: float = 0.0
    out: Output = msgspec.field(default_factory=Output)
    _writes_in_flight: deque[tuple[int, int]] = msgspec.field(default_factory=deque)
    _withheld: deque[tuple[int, Send | Fenced]] = msgspec.field(default_factory=deque)

    @property
    def me(self) -> ReplicaId:
        """This replica's node name and disk id."""
        return self.identity.replica

    @property
    def stable_disk_index(self) -> int:
        """Return the highest log index to read from disk; newer entries are read from memory.

        Later entries may be stale on disk.
        """
        return min(self.log.base_index, self.durable_index)

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot has replaced the log in memory, but not yet the one on disk (M4)."""
        return self.durable_index < self.log.base_index

    def check_log(self) -> None:
        """Raise `ProtocolViolation` if the in-memory log's hash chain is broken."""
        log = self.log
        base, *entries = log.between(log.base_index, log.last_index)
        if not is_chain(base.index, base.hash, entries):
            raise ProtocolViolation("the local log has a broken hash chain")

    @property
    def log_format(self) -> int:
        """The format in which the cluster writes log entries (E6)."""
        return self.configuration.log_format if self.configuration is not None else 1

    def is_member(self) -> bool:
        """Whether this replica is in the active site's in-sync set, as far as it knows (T1)."""
        return self.configuration is not None and self.me in self.configuration.active_set

    def next_attempt(self) -> int:
        """A campaign or change id that is unique within this incarnation."""
        self.attempts += 1
        return self.attempts

    def emit_event(self, kind: str, detail: str, **facts: int | str) -> None:
        """Emit a replication event, which also becomes the `reason` in the node's status."""
        self.last_change = f"{kind}: {detail}"
        self.out.events.append(Event(kind, detail, facts))

    def report_rolled_back(self, replica: ReplicaId) -> None:
        """Report a replica that has lost acknowledged entries (D5)."""
        self.emit_event(
            "rolled-back",
            f"{replica} lost acknowledged entries: excluded from quorums",
            replica=str(replica),
        )

    def send(self, node: str, message: Message) -> None:
        """Send a message to a peer at once, without waiting for pending disk writes."""
        self.out.send.append(Send(node, message))

    def send_when_durable(self, node: str, message: Promise | Ack | Mismatch) -> None:
        """Send a message to a peer after this replica's pending disk writes have been synced.

        See rules D2 and D3 in docs/protocol.md.
        """
        if len(self._withheld) >= _WITHHELD_MAX:
            last = self._withheld[-1][1]
            if isinstance(last, Send) and (last.node, type(last.message)) == (node, type(message)):
                self._withheld.pop()
        self._hold_until_durable(Send(node, message))

    def respond_when_durable(self, fenced: Fenced) -> None:
        """Answer a forced failover's request to reject the old leader, after pending writes sync.

        See rule X4 in docs/protocol.md.
        """
        self._hold_until_durable(fenced)

    def _hold_until_durable(self, reply: Send | Fenced) -> None:
        """Hold a reply back until this replica's pending disk writes have been synced."""
        self._withheld.append((self.writes_issued, reply))
        self._release_replies()

    def write(self, truncate_after: int | None = None, entries: Sequence[Entry] = ()) -> int:
        """Issue one atomic disk write: promised epoch, revision, log truncation and entries.

        The log in memory is changed by the caller. Returns the write's number.
        """
        self.writes_issued += 1
        if truncate_after is not None:
            # Late completions must not mark truncated entries as durable (D2).
            self.durable_index = min(self.durable_index, truncate_after)
            self._writes_in_flight = deque(
                (number, min(index, truncate_after)) for number, index in self._writes_in_flight
            )
        if entries:
            self._writes_in_flight.append((self.writes_issued, entries[-1].index))
        self.writes_promised = self.promised
        self.out.persist.append(
            Write(self.writes_issued, self.promised, self.revision, truncate_after, tuple(entries))
        )
        return self.writes_issued

    def append_entries(self, entries: Sequence[Entry]) -> None:
        """Append entries, truncating any conflicting suffix in the same write."""
        cut = None
        if entries and entries[0].index <= self.log.last_index:
            cut = entries[0].index - 1
            if cut < self.commit:
                raise ProtocolViolation(f"committed index {cut + 1} would be replaced")
            self.log.truncate_after(cut)
        self.log.extend(entries)
        self.write(truncate_after=cut, entries=entries)

    def install(self, offer: Offer) -> None:
        """Reset the in-memory log to a downloaded snapshot, and queue its installation on disk.

        See rule M4 in docs/protocol.md.

        The caller has checked that the log diverges or ends before the snapshot's index. As after a
        truncation, entries beyond the commit index no longer count as durable.
        """
        self.writes_issued += 1
        self.durable_index = min(self.durable_index, self.commit)
        self._writes_in_flight = deque(
            (number, min(index, self.commit)) for number, index in self._writes_in_flight
        )
        self.log = Log(offer.entry)
        self.commit = self.applied = self.apply_requested = self.pruned = offer.index
        self._writes_in_flight.append((self.writes_issued, offer.index))
        self.writes_promised = self.promised
        self.out.persist.append(Install(self.writes_issued, self.promised, self.revision, offer))

    def on_persisted(self, number: int, now: float) -> None:
        """Record that writes up to `number` are durable, and send the replies waiting for them."""
        self.disk_done_at = now
        self.writes_persisted = max(self.writes_persisted, number)
        while self._writes_in_flight and self._writes_in_flight[0][0] <= number:
            self.durable_index = max(self.durable_index, self._writes_in_flight.popleft()[1])
        self._release_replies()

    def watch_disk(self, now: float) -> None:
        """Restart the timer that detects a hung disk, if no write is outstanding.

        Called on every tick.
        """
        if self.writes_persisted == self.writes_issued:
            self.disk_done_at = now

    def is_disk_hung(self, now: float) -> bool:
        """Whether the disk has pending writes but completed none within the timeout (T10)."""
        waited_ms = now - self.disk_done_at
        return waited_ms > BUSY_DISK_MS and waited_ms > self.timings.eviction_ms

    def describe_disk_hang(self, now: float) -> str:
        """Describe the disk hang, for events and status."""
        waited_ms = now - self.disk_done_at
        return f"the disk of {self.me.node} hangs: nothing was written for {waited_ms:.0f} ms"

    def _release_replies(self) -> None:
        """Send the replies that were held back for disk writes which have now been synced."""
        while self._withheld and self._withheld[0][0] <= self.writes_persisted:
            reply = self._withheld.popleft()[1]
            if isinstance(reply, Fenced):
                self.out.responses.append(reply)
            # Drop replies to a leader that has been fenced since.
            elif reply.message.epoch >= self.promised:
                self.out.send.append(reply)

    def promise(self, epoch: int) -> None:
        """Record in memory that this replica rejects leaders from epochs before `epoch`.

        The caller issues the write that makes it durable.
        """
        if epoch < self.promised:
            raise ProtocolViolation(f"promise of epoch {epoch} after {self.promised}")
        self.promised = epoch

    def update_configuration(self, configuration: Configuration, revision: int) -> bool:
        """Adopt a configuration from etcd unless it is stale; return whether it was new."""
        self.bound = True
        known = self.revision if self.configuration is not None else self.revision - 1
        if revision <= known:
            return False
        self.configuration = configuration
        if revision > self.revision:
            self.revision = revision
            self.write()
        return True

    def advance_commit(self, index: int) -> None:
        """Raise the commit index to `index`, and request that the new entries be applied."""
        if index <= self.commit:
            return
        if index > self.log.last_index:
            raise ProtocolViolation(f"commit index {index} beyond the log's end")
        self.commit = index
        self.out.apply.extend(self.log.between(self.apply_requested + 1, index))
        self.apply_requested = index

    def on_applied(self, index: int) -> None:
        """Record the applied index, and trim old entries from memory."""
        self.applied = max(self.applied, index)
        surplus = self.log.last_index - self.timings.entries_in_memory
        # Half a window at a time, so that trimming costs nothing per entry.
        if surplus > self.log.base_index + self.timings.entries_in_memory // 2:
            self.log.trim(min(surplus, self.applied, self.durable_index))

    def prune(self, floor: int) -> None:
        """Request deletion of old log entries that all members have, once enough have built up.

        `floor` is the highest index that all members have (M5).

        No member needs entries up to the floor, and non-members get a snapshot (M4). Unapplied
        entries and `log_keep_entries` more are always retained.
        """
        everywhere = min(floor, self.applied)
        if everywhere > self.floor.index and self.log.holds(everywhere):
            self.floor = self.log.at(everywhere)
        keep = self.timings.log_keep_entries
        upto = everywhere - keep
        if upto > self.pruned and upto - self.pruned >= keep // _STEPS:
            self.pruned = upto
            self.out.prune = upto

    def limit_to_holds(self, index: int, deleted: int) -> int:
        """Lower a prune index so that the held entries stay (M6).

        The log is already deleted up to `deleted`. A hold before that helps nobody, and is ignored.
        """
        for hold in self.holds:
            limit = max(0, hold.index - 1)
            if deleted <= limit < index:
                index = limit
        return index
