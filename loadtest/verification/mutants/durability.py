"""Mutants that break the durability of promises, acknowledgements and the log."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from loadtest.verification.mutants.mutant import mutant
from node.replication import follower, takeover
from node.replication.interface import Fenced, FenceRequested
from node.replication.log import Entry
from node.replication.messages import Ack, Append, Mismatch, Offer, Promise
from node.replication.state import State
from node.storage import Recovered, log_table, recovery
from node.storage.database import Database
from node.storage.ledger_tables import Changes
from node.storage.live_ledger import LiveLedger
from node.storage.unflushed_rows import UnflushedRows

_accept: Final = follower.handle_append
_vow: Final = State.send_when_durable
_install: Final = State.install
_verify: Final = recovery.verify

DROPPED: Final = 16
"""Log entries to drop. Clients may not have seen responses for the batches still in flight
(node.settings.Limits), so dropping fewer would not reliably lose an acknowledged payment."""


@mutant("D3", "send_promise", takeover)
def promise_before_fsync(state: State, leader: str) -> None:
    """Mutant: a replica sends its promise before the promise is on disk."""
    if state.promised > state.writes_promised:
        state.write()
    log = state.log
    promise = Promise(state.promised, log.last.epoch, log.last_index, state.commit, state.pruned)
    state.send(leader, promise)


@mutant("D2", "send_when_durable", State)
def ack_before_fsync(state: State, node: str, message: Promise | Ack | Mismatch) -> None:
    """Mutant: a follower acknowledges entries before they are on disk."""
    if isinstance(message, Ack):
        state.send(node, message)
    else:
        _vow(state, node, message)


@mutant("M1", "send_when_durable", State)
def ack_of_the_last_index(state: State, node: str, message: Promise | Ack | Mismatch) -> None:
    """Mutant: a follower acknowledges its last index instead of the matched index."""
    if isinstance(message, Ack):
        message = replace(message, index=state.log.last_index)
    _vow(state, node, message)


@mutant("M2", "handle_append", follower)
def truncation_below_commit(state: State, leader: str, append: Append) -> None:
    """Mutant: an Append truncates all later entries on the follower, even committed ones."""
    log = state.log
    end = append.prev_index + len(append.entries)
    if log.matches(append.prev_index, append.prev_epoch, append.prev_hash) and end < log.last_index:
        log.truncate_after(end)
        state.write(truncate_after=end)
    _accept(state, leader, append)


@mutant("X4", "on_fence_asked", takeover)
def fence_in_words(state: State, asked: FenceRequested) -> None:
    """Mutant: a replica confirms a fence without recording the promise."""
    log = state.log
    promise = Promise(asked.epoch, log.last.epoch, log.last_index, state.commit, state.pruned)
    state.respond_when_durable(Fenced(asked.ticket, promise))


@mutant("M4", "install", State)
def promise_out_of_a_snapshot(state: State, offer: Offer) -> None:
    """Mutant: installing a snapshot overwrites the promised epoch with the snapshot's epoch."""
    state.promised = offer.entry_epoch
    _install(state, offer)


@mutant("M5", "prune", State)
def pruned_by_the_own_view(state: State, floor: int) -> None:
    """Mutant: a replica prunes applied entries that other replicas still need."""
    upto = state.applied - state.timings.log_keep_entries
    if upto > state.pruned:
        state.pruned = upto
        state.out.prune = upto


@mutant("M3", "first_verified", log_table)
def log_sent_unverified(
    entries: Iterable[Entry], before: Entry, max_bytes: int
) -> tuple[Entry, ...]:
    """Mutant: a replica sends entries from its disk without verifying their hash chain."""
    return log_table.take_within_bytes(entries, before.index + 1, max_bytes)


@mutant("D1", "forget", LiveLedger)
def flush_forgets_newer_rows(ledger: LiveLedger, index: int, flushed: Changes) -> None:
    """Mutant: a flush drops a row from memory, although an entry has changed it meanwhile."""
    for table, rows in flushed.items():
        for key in rows:
            ledger.changes[table].pop(key, None)


@mutant("D1", "add", UnflushedRows)
def rows_lost_before_flush(rows: UnflushedRows, changes: Changes) -> None:
    """Mutant: the writer keeps only the first of a row's changes between two flushes."""
    for table, changed in changes.items():
        rows.open[table] = changed | rows.open[table]


@mutant(
    "D5", "verify", recovery, drill="power-lost-early", checker="lost_approval", simulated=False
)
def loses_its_tail(database: Database, in_memory: int, *notes: str) -> Recovered:
    """Mutant: a restart drops the log's last entries and rewinds the high-water record to match."""
    meta, high_water = database.meta, database.high_water
    last = high_water.mark.index
    kept = max(meta.prune_index, meta.applied_index, last - DROPPED)
    if kept < last:
        log_table.truncate_after(database.connection, kept)
        high_water.record_mark(meta.promised, kept, database.entry_at(kept).hash)
    return _verify(database, in_memory, *notes)
