"""Starts a temporary cluster from a large ledger, and takes its evidence without exporting that.

A node's export and full audit decode every record, which takes minutes for each million. Here each
node's database is read directly instead. The rows of the preloaded terminals are only counted and
their checksums summed, in SQL. All other rows and the log are exported and audited as usual.
"""

import shutil
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import apsw
import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.node_client import Control, ControlError
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.state import AGED_LEDGERS
from loadtest.evidence.ledger import Audit, Meta
from loadtest.runs import preload
from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.tables import MemoryStorage, Table
from node.storage import pages, schema
from node.storage.audit import audit_ledger
from node.storage.database import DATABASE
from node.storage.errors import SnapshotFailed, StoreDamaged
from node.storage.export import export_lines
from node.storage.ledger_tables import ReadRows
from node.storage.recovery import DISK
from node.storage.schema import TABLE_NUMBER, Tally
from node.storage.snapshot import FrozenLedger, freeze

_BYTES_PER_PAYMENT: Final = 260  # an upper estimate, for the check of free space
_SPARE_COPIES: Final = 5  # a snapshot on its sender and receiver, and the room to install it
_READERS: Final = 4
_UNREADABLE: Final = (apsw.Error, OSError, SnapshotFailed, StoreDamaged)

# A preloaded terminal's id, alone or as the first part of an idempotency key.
_IS_PRELOADED: Final = f"(key GLOB 'L{'[0-9]' * 7}*' AND substr(key, 9, 1) IN ('', '.'))"
_PRELOADED_TALLY: Final = (
    f"SELECT count(*), coalesce(sum(crc), 0) FROM ledger NOT INDEXED WHERE {_IS_PRELOADED}"
)
_OTHER_KEYS: Final = f"SELECT key FROM ledger WHERE tab = ? AND NOT {_IS_PRELOADED}"


@dataclass(frozen=True, slots=True)
class AgedLedger:
    """A cached database of generated sales, and the tally of its preloaded rows."""

    cluster: ProcessCluster
    file: Path
    payments: int
    size_bytes: int
    tally: Tally

    def install(self) -> None:
        """Give every node of the running, unused cluster a copy of the ledger, and restart it."""
        cluster, topology = self.cluster, self.cluster.topology
        nodes = [node.name for node in topology.nodes]
        if topology.coordinators:  # first, or they would fail over
            cluster.stop([each.name for each in topology.coordinators])
        cluster.stop(nodes)
        preload.copy_to([self._disk(name) for name in nodes], self.file)
        cluster.start()

    def take(
        self, folder: Path, nodes: Iterable[str], audited: Collection[str]
    ) -> tuple[tuple[Audit, ...], dict[str, str]]:
        """Write each idle node's `ledger-NODE.ndjson`, without the preloaded rows.

        Returns the audits of the nodes in `audited`, and the error of each node that has no file.
        """
        with ThreadPoolExecutor(_READERS) as threads:
            jobs = {name: threads.submit(self._take_one, folder, name) for name in nodes}
        results = {name: job.result() for name, job in jobs.items()}
        audits = (each for each in results.values() if isinstance(each, Audit))
        errors = {name: each for name, each in results.items() if isinstance(each, str)}
        return tuple(each for each in audits if each.node in audited), errors

    def _take_one(self, folder: Path, node: str) -> Audit | str:
        """Export and audit one node's ledger; return the audit, or why there is none."""
        export = folder / f"ledger-{node}.ndjson"
        try:
            # The node writes its changed rows to disk before it begins an export.
            with Control(self.cluster.topology.control_endpoints[node]) as control:
                index = msgspec.json.decode(next(control.export()), type=Meta).index
            audit = export_and_audit(self._disk(node) / DATABASE, node, self.tally, export)
            if audit.index >= index:
                return audit
            error = f"its database is at index {audit.index}, but it has applied {index}"
        except (ControlError, *_UNREADABLE) as problem:
            error = str(problem)
        export.unlink(missing_ok=True)
        return error

    def _disk(self, node: str) -> Path:
        """Return the directory of a node's database."""
        return Folder(self.cluster.root).data(node) / DISK


def prepare(cluster: ProcessCluster, payments: int, report: Callable[[str], None]) -> AgedLedger:
    """Verify the cached ledger of `payments` sales, building it first if there is none.

    Raises `ClusterError`, also if the disk has no room for the cluster's copies.
    """
    file = AGED_LEDGERS / f"{payments}-{_format_id()}.db"
    is_cached = file.exists()
    copies = len(cluster.topology.nodes) + _SPARE_COPIES + (0 if is_cached else 1)
    needed, free = copies * payments * _BYTES_PER_PAYMENT, shutil.disk_usage(cluster.root).free
    if free < needed:
        raise ClusterError(
            f"a ledger of {payments:,} payments on {len(cluster.topology.nodes)} nodes needs "
            f"{needed / 1e9:,.1f} GB in {cluster.root}, but {free / 1e9:,.1f} GB are free; "
            "`kessai lab clean` deletes the data of earlier runs"
        )
    try:
        if not is_cached:
            report(f"building a ledger of {payments:,} payments, to be reused: {file}")
            _build(file, payments)
        report(f"verifying the ledger of {payments:,} payments")
        with closing(freeze(file, None)) as view:
            tally = _tally_preloaded(view.connection)
        if tally.rows < payments:
            raise StoreDamaged(f"it has only {tally.rows:,} rows")
    except _UNREADABLE as problem:
        raise ClusterError(f"{file}: {problem}; `kessai lab clean` deletes it") from problem
    return AgedLedger(cluster, file, payments, file.stat().st_size, tally)


def _format_id() -> str:
    """Return a name that changes with the storage format and with the rows of a generated sale."""
    rows, entry = MemoryStorage(), next(preload.log(1))
    apply_payload(rows, entry.index, entry.payload)
    return f"{schema.FORMAT_VERSION}.{pages.FORMAT_VERSION}-{digest(rows).hex()[:12]}"


def _build(file: Path, payments: int) -> None:
    """Create the cached ledger, which has its name only once it is complete."""
    unfinished = file.with_name("unfinished")
    with Folder(file.parent).lock("builds a ledger"):
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir()
        try:
            preload.create(unfinished / DATABASE, payments)
            (unfinished / DATABASE).replace(file)
        finally:
            shutil.rmtree(unfinished)


def export_and_audit(file: Path, node: str, expected: Tally, export: Path) -> Audit:
    """Export and audit a database without its preloaded rows, whose tally must be `expected`.

    Raises `apsw.Error`, `OSError`, `StoreDamaged`, `SnapshotFailed`.
    """
    with closing(freeze(file, None)) as view:
        found, rows = _tally_preloaded(view.connection), MemoryStorage()
        for table in Table:
            keys = [key for (key,) in view.connection.execute(_OTHER_KEYS, (TABLE_NUMBER[table],))]
            rows.put(table, list(ReadRows(view.connection).get(table, keys).items()))
        rest = FrozenLedger(view.meta, view.last, rows, view.entries, lambda: None)
        report = audit_ledger(rest)
        with export.open("w", encoding="utf-8") as lines:
            lines.writelines(f"{line}\n" for line in export_lines(rest, node))
    problems = [report.problem] if report.problem else []
    if found != expected:
        problems.append(
            f"the preloaded rows have changed: {found.rows} rows with checksum sum "
            f"{found.crc_sum}, but {expected.rows} with {expected.crc_sum} were written"
        )
    return Audit(
        node=node,
        index=report.index,
        chain_hash=report.chain_hash.hex(),
        ledger_digest=report.ledger_digest.hex(),
        totals_json=report.totals_json,
        records=report.records,
        problem="; ".join(problems),
        rederived=False,
    )


def _tally_preloaded(connection: apsw.Connection) -> Tally:
    """Count the preloaded rows and sum their checksums. Reading verifies their pages."""
    ((rows, crc_sum),) = connection.execute(_PRELOADED_TALLY)
    return Tally(rows, crc_sum)
