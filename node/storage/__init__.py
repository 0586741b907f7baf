"""A replica's durable state: log, ledger and promise in SQLite, plus a high-water record.

No other package uses SQLite. `interface` is the entry point, and `store` implements it on files.
A payment passes three places, each on a thread of its own, so that none waits for the next:

1. `rounds`, on the writer thread, commits its log entry to `database`.
2. `confirmations` then syncs the high-water record (`hard_state`, D5), and reports the write.
3. `live_ledger`, on the caller's thread, applies the entry in memory once a quorum has it. That
   may be before step 1. The changed rows go to the writer, which keeps them in `unflushed_rows`.

The tables are in `schema`, `log_table` and `ledger_tables`. `pages` and `wal` verify checksums,
`migration` adds them to an older disk, and `repair` recomputes them. `recovery` verifies the files
at startup and `scrub` reads them in full. Open `views` delay flushes, and `wal_drain` checkpoints
afterwards. `snapshot_copy` copies the ledger for another replica (M4), `snapshot` installs the
copy, `faults` injects disk faults, and `audit_job` runs the full `audit` or the `routine_audit`.
`restore` creates a new cluster's disks from a snapshot. `space` measures the ledger, the log and
the free space.
"""

from node.storage.audit import AuditReport
from node.storage.audit_job import AuditJob
from node.storage.disk import Listener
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
from node.storage.live_ledger import Receipts
from node.storage.recovery import Recovered, set_aside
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
    "Receipts",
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
