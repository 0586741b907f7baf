"""Connects the replication state machine to storage, the network, etcd and timers.

It implements the caller's contract in `node/replication/__init__.py`. The store calls back from its
writer thread; everything else runs on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path

from coordinator.configuration import ReplicaId
from coordinator.election.session import Session
from coordinator.runtime.clocks import AwakeClock
from node.embedded.log_pruner import LogPruner
from node.ledger.commands import Receipt
from node.replication import Replica
from node.replication.follower import Follower
from node.replication.interface import (
    Answer,
    Applied,
    Event,
    HaltCause,
    Input,
    Install,
    Load,
    Loaded,
    Output,
    Persisted,
    Proposed,
    Received,
    SnapshotFetched,
    SnapshotMade,
    SnapshotMissed,
    StorageFailed,
    Tick,
    Write,
)
from node.replication.leader import Leader
from node.replication.log import Entry
from node.replication.messages import (
    Ack,
    Append,
    HealthReport,
    LinkMessage,
    LinkQuery,
    LinkReport,
    Message,
    Offer,
    PeerMessage,
    Promise,
)
from node.storage import SnapshotFile, Storage, StoreClosed, StoreFailed

URGENT_MS = 20
"""Tick interval while the replica awaits a timeout; otherwise it is one heartbeat."""

LATE = 1.2
"""Heartbeat intervals after which a follower's next heartbeat is overdue."""

APPLY_BYTES = 32_768
"""Committed payload that a follower collects at most, and that a leader applies on the loop."""

Progress = Callable[[int, int], None]
FetchFile = Callable[[str, Offer, Path, Progress], Awaitable[None]]
"""Downloads a snapshot, reporting received and total bytes. Raises if it is incomplete."""

Receipts = list[tuple[int, tuple[Receipt, ...]]]
"""Index and receipts of each entry that was applied."""


class Driver:
    """Feeds inputs to a `Replica` and performs the I/O that it requests.

    `send` queues a message for a node, and `readers` runs log reads off the event loop.

    `on_abandon` is called when the leader has stepped down, and `on_step` when the role or the
    indexes may have changed. `on_clock` gets a peer's name and current wall clock, and
    `on_ledger_time` each Append that carries its leader's time.
    """

    def __init__(
        self,
        replica: Replica,
        store: Storage,
        session: Session,
        *,
        send: Callable[[str, Message], None],
        log: Callable[[str, str], None],
        fetch_file: FetchFile,
        readers: Executor,
        on_event: Callable[[Event], None],
        on_answer: Callable[[Answer], None],
        on_receipts: Callable[[Receipts], None],
        on_abandon: Callable[[], None],
        on_step: Callable[[], None],
        before_apply: Callable[[], None],
        on_clock: Callable[[str, int], None],
        on_ledger_time: Callable[[Append], None],
        on_health: Callable[[str, HealthReport | LinkMessage], None],
    ) -> None:
        self.replica = replica
        self.session = session
        self.snapshots = Snapshots(store, fetch_file, self.process, log)
        self.on_receipts = on_receipts
        """Public, so that the simulator can observe the receipts on their way."""
        self._on_answer = on_answer
        self._on_abandon = on_abandon
        self._on_step = on_step
        self._before_apply = before_apply
        self._on_clock = on_clock
        self._on_ledger_time = on_ledger_time
        self._on_health = on_health
        self._store = store
        self._send = send
        self._on_event = on_event
        self._loop = loop = asyncio.get_running_loop()
        self._readers = readers
        self._append_bytes = replica.state.timings.append_bytes
        self._inbox: deque[Input] = deque()
        self._reports: deque[Callable[[], None]] = deque()  # from the store's thread, in order
        self._written = self._persisted = 0  # numbers of the last write queued, and on disk
        self._unapplied: list[Entry] = []  # committed, but not passed to the store yet
        self._unapplied_bytes = 0
        self._apply_due = False
        self._pruner = LogPruner(replica.state, store, on_event)
        self._busy = False
        self._ticking: asyncio.TimerHandle | None = None
        self._heartbeat_ms = replica.state.timings.heartbeat_ms
        # An idle replica ticks once per heartbeat, and timers fire slightly late.
        self._awake = AwakeClock(loop.time, 0.6 * self._heartbeat_ms)

    # -- inputs ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the replica's periodic timer."""
        self._tick()

    def stop(self) -> None:
        """Stop the timer and apply committed entries. Later inputs are still processed."""
        if self._ticking is not None:
            self._ticking.cancel()
            self._ticking = None
        self._apply()

    def now_ms(self) -> float:
        """Return the replica's clock in milliseconds, excluding process pauses."""
        return self._awake.now_ms()

    def process(self, *inputs: Input) -> None:
        """Step the replica with each input in order, and perform the resulting I/O."""
        self._inbox.extend(inputs)
        if self._busy:
            return  # called from inside a step: the loop below takes it
        self._busy = True
        try:
            while self._inbox:
                self._perform(self._step(self._inbox.popleft()))
                if not self._inbox:
                    self._on_step()  # may feed more
        finally:
            self._busy = False
        self._tick_sooner_if_urgent()

    def receive(self, sender: ReplicaId, messages: Sequence[PeerMessage]) -> None:
        """Pass a peer's messages to the replication state machine or to `on_health`.

        A non-leader also runs a tick that is nearly due.
        """
        received = []
        for message in messages:
            match message:
                case Append():
                    if message.ledger_ms:
                        self._on_ledger_time(message)
                case Ack():
                    pass  # as frequent as Appends, so it skips the other tests
                case HealthReport() | LinkQuery() | LinkReport():
                    self._on_health(sender.node, message)
                    continue
                case Promise():
                    self._on_clock(sender.node, message.wall_ms)
            received.append(Received(sender, message))
        if not received:
            return
        self.process(*received)
        ticking, half_s = self._ticking, self._heartbeat_ms / 2000
        if (
            ticking is not None
            and not isinstance(self.replica.role, Leader)
            and ticking.when() - self._loop.time() < half_s
        ):
            ticking.cancel()
            self._tick(LATE)

    def _step(self, input: Input) -> Output:
        """Step the replica, halting it on an exception so that a broken leader is replaced."""
        try:
            return self.replica.step(input, self._awake.now_ms())
        except Exception as problem:
            return self._fail(problem, input)

    def _fail(self, problem: Exception, input: Input) -> Output:
        """Log an unexpected exception and halt the replica with it as the reason."""
        with contextlib.suppress(OSError):  # a full log disk must not hide the failure
            traceback.print_exception(problem, file=sys.stderr)
        return self.replica.fail(f"{type(problem).__name__} at {type(input).__name__}: {problem}")

    def propose(self, ticket: int, payload: bytes, more: bool = False) -> None:
        """Ask the replica to append a batch of commands to the replicated log.

        The response carries `ticket` and an index or a refusal. With `more`, the batch is
        replicated together with the next one.
        """
        self.process(Proposed(ticket, payload, more=more))

    # -- from the store's thread ----------------------------------------------------------------

    def applied(self, index: int, receipts: Receipts) -> None:
        """Queue the receipts of newly applied log entries for delivery on the event loop.

        The store has not yet synced the ledger changes to disk.

        Their receipts may leave: the entries are on a write quorum already.
        """
        self._reports.append(partial(self._on_applied, index, receipts))
        # No caller waits on a follower: wake its loop once, when the pending write is durable.
        if self._persisted >= self._written or not isinstance(self.replica.role, Follower):
            self._loop.call_soon_threadsafe(self._run_store_callbacks)

    def persisted(self, number: int) -> None:
        """Notify the replica that the store's writes up to a sequence number are on disk."""
        self._persisted = number
        self._reports.append(partial(self.process, Persisted(number)))
        self._loop.call_soon_threadsafe(self._run_store_callbacks)

    def failed(self, reason: str, cause: HaltCause) -> None:
        """Notify the replica that the store has failed permanently."""
        self._reports.append(partial(self.process, StorageFailed(reason, cause)))
        self._loop.call_soon_threadsafe(self._run_store_callbacks)

    def _run_store_callbacks(self) -> None:
        """Process, on the event loop, the notifications queued by the store's thread."""
        while self._reports:
            self._reports.popleft()()
        if self._apply_due and self._persisted >= self._written:
            self._apply()

    def _on_applied(self, index: int, receipts: Receipts) -> None:
        """Deliver the receipts of applied entries, then notify the replica."""
        applied = Applied(index)
        try:
            self.on_receipts(receipts)
        except Exception as problem:
            self._perform(self._fail(problem, applied))
        self.process(applied)

    # -- outputs --------------------------------------------------------------------------------

    def _perform(self, out: Output) -> None:
        """Perform the sends, writes and other actions of one replica step."""
        # Messages go first: a commit waits longer for the peers than for the local disk.
        for send in out.send:
            self._send(send.node, send.message)
        for write in out.persist:
            if isinstance(write, Write):
                self._written = write.number
                self._store.write(write)
            else:
                self._apply()
                self.snapshots.install(write)
        for entry in out.apply:
            self._unapplied.append(entry)
            self._unapplied_bytes += len(entry.payload)
        if self._unapplied and not self._may_defer_apply():
            self._apply()
        for load in out.load:
            self._load(load)
        if out.prune:
            self._pruner.release(out.prune, self._loop.time())
        for node in out.make_snapshot:
            self.snapshots.make(node)
        for node, offer in out.fetch_snapshot:
            self.snapshots.fetch(node, offer)
        if out.abandon:
            self._on_abandon()
        for answer in out.responses:
            self._on_answer(answer)
        for request in out.etcd_requests:
            self.session.submit(request)
        for event in out.events:
            self._on_event(event)

    def _may_defer_apply(self) -> bool:
        """Whether this is a follower whose few unapplied entries can wait for the next tick."""
        return (
            isinstance(self.replica.role, Follower)
            and self._ticking is not None
            and self._unapplied_bytes < APPLY_BYTES
        )

    def _apply(self) -> None:
        """Pass the committed entries to the store."""
        entries, self._unapplied, self._apply_due = self._unapplied, [], False
        size, self._unapplied_bytes = self._unapplied_bytes, 0
        is_awaited = isinstance(self.replica.role, Leader) and size < APPLY_BYTES
        self._before_apply()
        self._store.apply(entries, inline=is_awaited)

    def _load(self, load: Load) -> None:
        """Read log entries on a worker thread, and pass them to the replica."""

        def read() -> None:
            """Read the requested log entries, reporting any error as a storage failure."""
            try:
                entries = self._store.read_log(load.first, self._append_bytes)
            except StoreFailed as problem:
                self.failed(str(problem), problem.cause)
            except Exception as problem:
                # An unreadable log is a disk that can no longer be trusted.
                reason = f"the log cannot be read from index {load.first}: {problem}"
                self.failed(reason, HaltCause.STORAGE_ERROR)
            else:
                self._loop.call_soon_threadsafe(self.process, Loaded(load, entries))

        self._readers.submit(read)

    def _tick(self, heartbeats: float = 1.0) -> None:
        """Tick the replica, run deferred applies and pruning, and schedule the next tick."""
        self._ticking = self._loop.call_later(heartbeats * self._heartbeat_ms / 1000, self._tick)
        self.process(Tick())
        # The store applies before it writes, so let a pending write and its Ack go first, once.
        self._apply_due = self._persisted < self._written and not self._apply_due
        if not self._apply_due:
            self._apply()
        self._pruner.tick(self._loop.time())
        self.session.set_leading(isinstance(self.replica.role, Leader))
        self.session.set_health_checks(self.replica.has_late_peer(self.now_ms()))

    def _tick_sooner_if_urgent(self) -> None:
        """Bring the next tick forward if the replica is waiting for a timeout."""
        ticking = self._ticking
        if ticking is None or not self.replica.is_urgent(self._awake.now_ms()):
            return
        soon_s = URGENT_MS / 1000
        if ticking.when() > self._loop.time() + soon_s:
            ticking.cancel()
            self._ticking = self._loop.call_later(soon_s, self._tick)


class Snapshots:
    """Creates, downloads and installs ledger snapshots on the replica's request (M4).

    The store owns the files and `node.transport` transfers them. Event loop only.
    """

    def __init__(
        self,
        store: Storage,
        fetch_file: FetchFile,
        feed: Callable[[Input], None],
        log: Callable[[str, str], None],
    ) -> None:
        self._store = store
        self._fetch_file = fetch_file
        self._feed = feed
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._waiting: set[str] = set()  # the peers for which a snapshot is being made
        self.progress_text = ""
        """The progress of an incoming snapshot for status output; empty when there is none."""

    def make(self, node: str) -> None:
        """Start creating a snapshot for peer `node`; the replica later receives `SnapshotMade`."""

        def on_snapshot_done(future: Future[SnapshotFile]) -> None:
            """Pass the finished snapshot to the replica, or log why it failed."""
            self._waiting.discard(node)
            problem = future.exception()
            if problem is not None:
                self._log("snapshot", f"could not be created for {node}: {problem}")
                return
            file = future.result()
            self._feed(SnapshotMade(node, file.index, file.epoch, file.hash))

        def forward_to_loop(future: Future[SnapshotFile]) -> None:
            """Move the completion callback from the store's thread to the event loop."""
            self._loop.call_soon_threadsafe(on_snapshot_done, future)

        try:
            making = self._store.make_snapshot()
        except (StoreFailed, StoreClosed) as problem:
            self._log("snapshot", f"could not be created for {node}: {problem}")
            return
        if making.done():
            on_snapshot_done(making)  # at once, so that no prune passes a reused snapshot
        elif node not in self._waiting:
            self._waiting.add(node)
            making.add_done_callback(forward_to_loop)

    def fetch(self, node: str, offer: Offer) -> None:
        """Start downloading a snapshot; `SnapshotFetched` or `SnapshotMissed` follows."""
        if self._task is not None:
            self._task.cancel()
        self._task = self._loop.create_task(self._fetch(node, offer))

    def install(self, install: Install) -> None:
        """Queue the installation of a downloaded snapshot in the store."""
        try:
            self._store.install(install, self._download_path(install.offer))
        except OSError as problem:
            # The core has numbered this write, so a later completion would confirm it (D2).
            self._feed(StorageFailed(f"the snapshot's file cannot be found: {problem}"))

    async def stop(self) -> None:
        """Cancel any download."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _download_path(self, offer: Offer) -> Path:
        """Return the file to which the snapshot that a peer offers is downloaded."""
        return self._store.snapshot_part(offer.index, offer.hash)

    async def _fetch(self, node: str, offer: Offer) -> None:
        """Download and verify a snapshot, and report the result to the replica."""
        subject = f"index {offer.index} from {node}"
        first: tuple[float, int] | None = None  # a resumed download does not start at 0

        def progress(here: int, total: int) -> None:
            """Update the download progress shown in the node's status."""
            nonlocal first
            now_s = self._loop.time()
            began_s, began_at = first = first or (now_s, here)
            self.progress_text = f"{subject}: {here / 1e6:.1f} of {total / 1e6:.1f} MB"
            if here > began_at:
                left_s = (total - here) * (now_s - began_s) / (here - began_at)
                left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:.0f} min"
                self.progress_text += f", about {left} left to download"

        try:
            part = self._download_path(offer)
            await self._fetch_file(node, offer, part, progress)
            self.progress_text = f"{subject}: verifying"
            await asyncio.to_thread(self._store.check_snapshot, part, offer)
        except Exception as problem:  # report any error, or no later snapshot would be fetched
            self._feed(SnapshotMissed(offer, str(problem) or repr(problem)))
        else:
            self._feed(SnapshotFetched(offer))
        self.progress_text = ""
