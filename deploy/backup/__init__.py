"""Continuous encrypted backup and point-in-time restore (docs/backup.md).

`service` copies from a cluster (`source`) into a `repository`, which is a layout of objects in a
`target`. `retention` deletes old objects; `restore` and `verify` read them, and `install` starts a
cluster from the result, as far as `restore_rules` allows. `archiver` moves the ledger's old
records to the `archive` in the same target (docs/retention.md).
"""

from deploy.clusters import ClusterError


class BackupError(ClusterError):
    """A backup operation failed. The message names the target, node or key at fault."""


class ObjectDamaged(BackupError):
    """A backup object is missing or corrupt, or none of the given keys decrypts it."""


class ObjectCold(BackupError):
    """An object exists, but its storage class cannot be read until it is restored."""


class PassSkipped(BackupError):
    """Nothing was archived: there is no leader, or the target is not the ledger's archive."""
