"""One replica's disk: log, ledger and promise in SQLite, and a high-water record beside it.

The only package that speaks to SQLite. `store` is what the rest of the node uses: a thread that
works through what it is asked. `rounds` says in which order; `database` is what they write to, with
the tables in `schema`, `log_table` and `ledger_tables`, and the record in `hard_state` (D5).
`recovery` opens and verifies a disk, `scrub` reads all of it. `snapshot` brings a ledger to another
replica (M4). `faults` makes a disk misbehave in drills. `audit_job` runs the full `audit` or the
`routine_audit`.
"""

from __future__ import annotations

from node.storage.audit import AuditReport
from node.storage.audit_job import AuditJob
from node.storage.errors import (
    FULL,
    AuditFailed,
    IndexPassed,
    SnapshotDamaged,
    SnapshotFailed,
    StoreClosed,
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
    "StoreFailed",
    "StoreFull",
    "StoreRefused",
    "set_aside",
]
