"""Builds the export of one run from a node's key ranges and its log, while other clients pay.

A node's own export and audit read its whole ledger. These reads take no snapshot either, but the
run's rows have stopped changing, which is confirmed afterwards. They use the calls of the backup
service, which nodes of earlier releases have too.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

import grpc
import msgspec
from msgspec.structs import replace

from deploy.clusters.node_client import WRITER, Control, ControlError, NodeStatus
from loadtest.evidence.ledger import Meta
from loadtest.runs.exports import ExportOutdated, read_whole_ledger
from loadtest.runs.run_rows import RunKeys, RunRows
from node.ledger.commands import decode_batch
from node.ledger.tables import Table
from node.replication.log import Entry
from node.storage.export import FORMAT, encode_lines, entry_object, ledger_objects

_NEWER_TABLES: Final = (Table.BALANCE, Table.DECISION)
"""Nodes up to release 0.9.0 do not serve ranges of these."""

_STATUS_TIMEOUT_S: Final = 10.0
_LOG_WAIT_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.05


class _Kind(msgspec.Struct):
    """What every line of an export has."""

    kind: str


def create_header(node: str, cluster_id: str, index: int) -> Meta:
    """Return the first line of a run's export, for a ledger without a log."""
    return Meta(
        format=FORMAT,
        node=node,
        disk_id="",
        cluster_id=cluster_id,
        index=index,
        epoch=0,
        chain_hash="",
        prune_index=index,
        is_read_by_key=True,
    )


def export_rows(
    meta: Meta,
    rows: RunRows,
    entries: Iterable[object] = (),
    has_changed: Callable[[], bool] = lambda: False,
) -> Iterator[str]:
    """Yield the lines of an export, for `RunScope.filter`.

    Raises `ExportOutdated` in place of the last line, if the run `has_changed` by then.
    """

    def list_objects() -> Iterator[object]:
        yield meta
        yield from entries
        yield from ledger_objects(rows)
        if has_changed():
            raise ExportOutdated

    return encode_lines(list_objects())


def try_reading(control: Control, *, has_log: bool) -> None:
    """Make each kind of call that `RunExport` needs. Raises `ControlError`."""
    control.read_range(Table.RECORD, "", "")
    if has_log:
        control.read_log()


@dataclass(frozen=True, slots=True)
class RunExport:
    """The run with these `keys` has its log entries after `start`, and none after `end_index`."""

    keys: RunKeys
    start: Entry
    end_index: int

    def read(self, control: Control) -> Iterator[str]:
        """Yield a node's export. Raises `ControlError` and `ExportOutdated`."""
        status = control.status(_STATUS_TIMEOUT_S)
        unread = tuple(table for table in _NEWER_TABLES if not _serves(control, table))
        rows = RunRows(control.read_range, self.keys, unread)
        meta = create_header(status.node, status.cluster_id, status.applied_index)
        meta = replace(meta, unread_tables=tuple(table.value for table in unread))
        if status.role == WRITER:
            return self._read_database(meta, rows)
        return self._read_replica(control, status, meta, rows)

    def _read_database(self, meta: Meta, rows: RunRows) -> Iterator[str]:
        """Without a log, a late payment shows in its terminal's totals or outbox."""

        def read_totals() -> list[dict[str, bytes]]:
            return [rows.get(table, terminals) for table in (Table.TOTAL, Table.OUTBOX)]

        terminals = frozenset(self.keys.terminals)
        before = read_totals()
        return export_rows(meta, rows, has_changed=lambda: read_totals() != before)

    def _read_replica(
        self, control: Control, status: NodeStatus, meta: Meta, rows: RunRows
    ) -> Iterator[str]:
        last = _await_entry(control, min(status.applied_index, self.end_index))
        entries: Iterable[object]
        if self._has_start(control):
            prune_index = self.start.index
            entries = map(entry_object, _read_log(control, self.start, last.index))
        else:
            entries = lines = _export_log(control)
            whole = msgspec.json.decode(next(lines), type=Meta)
            prune_index = whole.prune_index
            last = Entry(whole.index, whole.epoch, b"", bytes.fromhex(whole.chain_hash))
        meta = replace(
            meta,
            disk_id=status.disk_id,
            index=last.index,
            epoch=last.epoch,
            chain_hash=last.hash.hex(),
            prune_index=prune_index,
        )
        return export_rows(meta, rows, entries, lambda: self._has_changed_since(control, last))

    def _has_start(self, control: Control) -> bool:
        """Whether a node's log still has the entry at which the run began, with the same hash."""
        try:
            return bool(self.start.hash and control.read_log(self.start))
        except ControlError as problem:
            if problem.code is grpc.StatusCode.OUT_OF_RANGE:
                return False
            raise

    def _has_changed_since(self, control: Control, last: Entry) -> bool:
        """Whether a node has committed a command of the run after the entry `last`."""
        status, terminals = control.status(_STATUS_TIMEOUT_S), frozenset(self.keys.terminals)
        if status.prune_index > last.index:  # reading has taken minutes, and others have paid
            return False
        newest = _await_entry(control, status.commit_index)
        payloads = (each.payload for each in _read_log(control, last, newest.index))
        batches = map(decode_batch, filter(None, payloads))
        return any(each.terminal in terminals for batch in batches for each in batch.commands)


def _serves(control: Control, table: Table) -> bool:
    """Whether a node serves ranges of a table."""
    try:
        control.read_range(table, "", "")
    except ControlError as problem:
        if problem.code is grpc.StatusCode.FAILED_PRECONDITION:
            return False
        raise
    return True


def _await_entry(control: Control, index: int) -> Entry:
    """Return a node's last committed entry on disk, once that is at least at `index`."""
    until_s = time.monotonic() + _LOG_WAIT_S
    while (last := control.read_log()[0]).index < index:
        if time.monotonic() > until_s:
            raise ExportOutdated
        time.sleep(_POLL_INTERVAL_S)
    return last


def _read_log(control: Control, after: Entry, last_index: int) -> Iterator[Entry]:
    """Yield the committed entries that follow `after`, up to `last_index`."""
    while after.index < last_index:
        _, *entries = control.read_log(after)
        if not entries:  # it has restarted, and does not know yet what is committed
            raise ExportOutdated
        yield from (each for each in entries if each.index <= last_index)
        after = entries[-1]


def _export_log(control: Control) -> Iterator[msgspec.Raw]:
    """Yield the header and the log of a node's own export, and stop before its ledger.

    If the log was pruned beyond a run's start, all of it is from the time of that run.
    """
    decode = msgspec.json.Decoder(_Kind).decode
    # On a connection of its own, whose end makes the node release its view.
    with Control(control.endpoint) as own:
        lines = read_whole_ledger(own)
        log = takewhile(lambda line: decode(line).kind in ("meta", "entry"), lines)
        yield from map(msgspec.Raw, log)
