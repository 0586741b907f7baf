"""A replica's durable state: log, ledger and promise in SQLite, plus a high-water record.

No other package uses SQLite. `store` is the entry point and runs the writer thread. `rounds` orders
its writes to `database`, whose tables are in `schema`, `log_table` and `ledger_tables`;
`hard_state` is the high-water record (D5). `pages` and `wal` verify checksums, and `migration` adds
them to an older disk, and `repair` recomputes them. `recovery` verifies the files at startup and
`scrub` reads them in full. While `views` are open, `unflushed_rows` keeps the ledger's changes, and
`wal_drain` checkpoints afterwards. `snapshot_copy` copies the ledger for another replica (M4),
`snapshot` installs the copy, `faults` injects disk faults, and `audit_job` runs the full `audit` or
the `routine_audit`. `restore` creates a new cluster's disks from a snapshot.
`space` measures the ledger, the log and the free space.
"""

from __future__ import annotations

from node.storage.audit import AuditReport
from node.storage.audit_job import AuditJob
from node.storage.errors import (
    DAMAGED,
    FULL,
    AuditFailed,
    IndexPassed,
    SnapshotDamaged,
    SnapshotFailed,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
    StoreRefused,
)
from node.storage.interface import Storage
from node.storage.recovery import Recovered, set_aside
from node.storage.rounds import Listener
from node.storage.snapshot import SnapshotFile
from node.storage.store import Store

__all__ = [
    "DAMAGED",
    "FULL",
    "AuditFailed",
    "AuditJob",
    "AuditReport",
    "IndexPassed",
    "Listener",
    "Recovered",
    "SnapshotDamaged",
    "SnapshotFailed",
    "SnapshotFile",
    "Storage",
    "Store",
    "StoreClosed",
    "StoreCorrupt",
    "StoreFailed",
    "StoreFull",
    "StoreRefused",
    "set_aside",
]
