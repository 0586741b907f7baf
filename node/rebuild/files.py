"""The files that rebuilds keep in a node's data directory. Every function may block on the disk.

disk/identity.json    the ids of the cluster and the disk, for when the database cannot be read
aside-N/damage.txt    marks files that an automatic rebuild archived, and gives the reason
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import (
    write_atomically,
)
from node.rebuild.policy import DiskIdentity
from node.storage.database import DATABASE
from node.storage.errors import LOG_BYTES, free_bytes
from node.storage.recovery import DISK
from node.storage.snapshot_files import SnapshotFiles
from node.storage.space import allocated_bytes

IDENTITY_FILE: Final = "identity.json"
DAMAGE_FILE: Final = "damage.txt"

_SPACE_FACTOR: Final = 3
"""A snapshot's installation needs space for the download, the write-ahead log and the database."""


def read_identity(folder: Path) -> DiskIdentity:
    """Read the disk identity saved beside the database, or return an empty one on any error."""
    try:
        return msgspec.json.decode((folder / DISK / IDENTITY_FILE).read_bytes(), type=DiskIdentity)
    except OSError, ValueError, msgspec.MsgspecError:
        return DiskIdentity()


def save_identity(folder: Path, identity: DiskIdentity) -> None:
    """Save the disk identity beside the database. After an I/O error it stays unknown."""
    if read_identity(folder) != identity:
        with suppress(OSError):
            write_atomically(folder / DISK / IDENTITY_FILE, msgspec.json.encode(identity))


def archives(folder: Path) -> list[str]:
    """The names of the directories in which automatic rebuilds have kept damaged files."""
    return sorted(marker.parent.name for marker in folder.glob(f"aside-*/{DAMAGE_FILE}"))


def disk_blocker(folder: Path, max_archives: int) -> str:
    """Explain why too many archives or too little disk space block a rebuild, or return "".

    Raises `OSError`.
    """
    if len(kept := archives(folder)) >= max_archives:
        return (
            f"earlier rebuilds did not last, so the hardware may be faulty: check it, then move "
            f"{', '.join(kept)} out of {folder}"
        )
    disk = folder / DISK
    needed = LOG_BYTES + _SPACE_FACTOR * allocated_bytes(disk / DATABASE)
    needed -= SnapshotFiles(disk).measure()  # they are deleted, not archived
    if (free := free_bytes(folder)) < needed:
        return f"a new copy needs {needed >> 20} MiB, and {folder} has {free >> 20} MiB left"
    return ""


def mark_damaged(folder: Path, reason: str) -> None:
    """Write the cause of the damage to a marker file beside the database. Raises `OSError`.

    It is archived with the damaged files.
    """
    write_atomically(folder / DISK / DAMAGE_FILE, f"{reason}\n".encode(errors="replace"))
