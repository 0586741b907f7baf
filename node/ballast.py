"""The ballast file: disk space in reserve, which an operator releases by deleting the file."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordinator.runtime.settings import SettingsError

BALLAST: Final = "ballast"
"""The file's name in a node's data directory."""

LIMIT_VARIABLE: Final = "KESSAI_BALLAST_MIB"
"""The environment variable with the file's largest size; 0 turns it off."""

DEFAULT_LIMIT_MIB: Final = 1024

SMALL_MIB: Final = 80
"""The size on a small volume, or in a local cluster.

It is enough to start a node and an etcd member, which preallocates 64 MiB for its log.
"""

HEADROOM: Final = 4
"""The file is created only if this many times its size stays free, so a release lasts."""

_STEPS: Final = 16


def read_limit_bytes() -> int:
    """Read the largest size of the file from the environment. Raises `SettingsError`."""
    text = os.environ.get(LIMIT_VARIABLE) or str(DEFAULT_LIMIT_MIB)
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise SettingsError(f"{LIMIT_VARIABLE}: expected a whole number of MiB, not {text!r}")
    return int(text) << 20


def wanted_bytes(volume_bytes: int, limit_bytes: int) -> int:
    """Return the file's size: 1% of the volume, or up to an eighth of a small one, in whole MiB."""
    small = min(SMALL_MIB << 20, volume_bytes // 8)
    return min(limit_bytes, max(volume_bytes // 100, small)) >> 20 << 20


def held_bytes(folder: Path) -> int:
    """Return the space that deleting the file would free. A sparse copy holds none."""
    try:
        status = (folder / BALLAST).stat()
    except FileNotFoundError:
        return 0
    return min(status.st_size, status.st_blocks * 512)


def maintain(folder: Path, size: int) -> int:
    """Bring the file to `size` if there is room, and return the bytes held. Raises `OSError`."""
    file, held = folder / BALLAST, held_bytes(folder)
    if held > size:
        _shrink(file, size)
    elif held < size and _has_room(folder, size - held, size):
        is_complete = False
        with suppress(OSError):
            is_complete = _allocate(file, held, size)
        if not is_complete:
            _shrink(file, held)
    return held_bytes(folder)


def _has_room(folder: Path, more: int, size: int) -> bool:
    """Whether a file of `size` may take `more` bytes."""
    return shutil.disk_usage(folder).free - more >= HEADROOM * size


def _allocate(file: Path, held: int, size: int) -> bool:
    """Grow the file without writing to it; return False if the room ran out meanwhile.

    It grows in steps, because the nodes that share a volume see the same free space.
    """
    file.touch()
    with file.open("r+b") as opened:
        for step in range(1, _STEPS + 1):
            if not _has_room(file.parent, size - held, size):
                return False
            held = max(held, size * step // _STEPS)
            os.posix_fallocate(opened.fileno(), 0, held)
    return True


def _shrink(file: Path, size: int) -> None:
    """Cut the file to `size`, or delete it if that is 0."""
    if size:
        os.truncate(file, size)
    else:
        file.unlink(missing_ok=True)
