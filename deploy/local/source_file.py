"""Remembers the file that a local cluster's topology came from, to notice later edits of it."""

from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from coordinator.runtime.settings import SettingsError, dump, read
from deploy.local.folder import Folder
from deploy.topology import Topology, TopologyError, load, with_certificates
from deploy.topology.changes import describe_edits, find_edits

_RECORD: Final = "source.json"


class _Source(msgspec.Struct, frozen=True):
    """A topology file. The record lapses once the stored topology has another `checksum`."""

    path: str
    modified_ns: int
    checksum: int


def remember_source(root: Path, file: Path) -> None:
    """Record that the topology stored in `root` was read from `file`. Raises `OSError`."""
    source = _Source(str(file.resolve()), file.stat().st_mtime_ns, _checksum(root))
    Folder(root).write(root / _RECORD, dump(source))


def describe_source_edits(root: Path, stored: Topology) -> str:
    """Describe how the source of a stored topology has been edited; "" if not, or if unknown."""
    try:
        source = read(root / _RECORD, _Source)
        file = Path(source.path)
        if file.stat().st_mtime_ns == source.modified_ns or source.checksum != _checksum(root):
            return ""
        edited = with_certificates(load(file), root)
    except OSError, SettingsError, TopologyError:
        return ""
    edits = find_edits(with_certificates(stored, root), edited)
    if not edits or edited.cluster != stored.cluster:
        return ""
    return f"{file} was edited, but this command uses the stored topology: {describe_edits(edits)}"


def _checksum(root: Path) -> int:
    """Return the checksum of the stored topology. Raises `OSError`."""
    return crc32((root / "topology.json").read_bytes())
