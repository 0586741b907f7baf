"""Records a cluster's id outside its data directories, so that a loss of all data is noticed.

Empty disks look the same before the first start and after a disaster. A new ledger in place of a
lost one would charge retries again and repeat reference numbers.
"""

from pathlib import Path
from typing import Final

from coordinator.runtime.atomic_files import (
    write_atomically,
)

UNKNOWN: Final = "unknown"
"""Stands for the id in a record that exists but cannot be read."""


class ClusterIdFile:
    """A text file that holds the id of the cluster that was last seen."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> str:
        """The recorded id, `UNKNOWN` if the file is damaged, or "" if there is no file."""
        try:
            text = self.path.read_text("ascii").strip()
        except FileNotFoundError:
            return ""
        except OSError, ValueError:
            return UNKNOWN
        return text if text and text.isprintable() else UNKNOWN

    def write(self, cluster_id: str) -> None:
        """Write the cluster id to the file atomically and durably. Raises `OSError`."""
        if self.read() == cluster_id:
            return
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self.path, f"{cluster_id}\n".encode())

    def delete(self) -> None:
        """Delete the recorded id, which permits a new ledger. Raises `OSError`."""
        self.path.unlink(missing_ok=True)
