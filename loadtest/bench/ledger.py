"""Pre-populates replicas with a large ledger, for `kessai bench --settled`.

`kessai bench --baseline` imports `fill` from this module of the other checkout.
"""

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from loadtest.runs import preload
from node.storage.database import DATABASE


def fill(disks: Sequence[Path], payments: int, *, archivable: bool = False) -> None:
    """Write a ledger of `payments` generated sales (at least one) to stopped nodes' disks."""
    with TemporaryDirectory(dir=disks[0].parent) as folder:
        preload.create(Path(folder, DATABASE), payments, archivable=archivable)
        preload.copy_to(disks, Path(folder, DATABASE))
