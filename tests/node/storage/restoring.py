"""Restores a snapshot file without the command line."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from node.storage.restore import LedgerImage, install_disk


def restore_disks(snapshot_file, folders):
    with tempfile.TemporaryDirectory() as scratch:
        with closing(LedgerImage(shutil.copy(snapshot_file, Path(scratch, "image")))) as image:
            image.fork()
        for folder in folders:
            with image.file.open("rb") as content:
                install_disk(content, folder)
    return image.meta
