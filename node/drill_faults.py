"""Applies the slow-disk and clock faults of a drill to a node that is installed on a host.

The host's fault agent, which runs as root and checks that drills are allowed, writes one integer to
`PREFIX.clock` or `PREFIX.disk`, and deletes the file to repair the fault. The node's systemd unit
passes the prefix in an environment variable. Only this process is affected.
"""

import os
import threading
import time
from typing import Final

from coordinator.runtime.clocks import set_wall_offset
from node.storage.faults import SYNC_DELAY

PREFIX_VARIABLE: Final = "KESSAI_DRILL_FAULTS"
_POLL_INTERVAL_S: Final = 0.25
_MAX_CHARACTERS: Final = 8


def watch_fault_files() -> None:
    """Start a thread that applies the fault files, if the environment names their prefix."""
    if prefix := os.environ.get(PREFIX_VARIABLE):
        threading.Thread(target=_poll, args=(prefix,), name="drill-faults", daemon=True).start()


def _poll(prefix: str) -> None:
    """Apply the fault files repeatedly, for the life of the process."""
    while True:
        apply_fault_files(prefix)
        time.sleep(_POLL_INTERVAL_S)


def apply_fault_files(prefix: str) -> None:
    """Read the failure drill's files, and apply the clock skew and fsync delay that they set.

    Never raises.
    """
    offset_s, _ = _read_fault(f"{prefix}.clock")
    set_wall_offset(offset_s)
    SYNC_DELAY.set(*_read_fault(f"{prefix}.disk"))


def _read_fault(path: str) -> tuple[int, int]:
    """Return a fault file's integer and mtime in ns, or zeros if it is absent or invalid."""
    try:
        with open(path, "rb") as file:
            text = file.read(_MAX_CHARACTERS + 1)
            if len(text) <= _MAX_CHARACTERS:
                return int(text), os.fstat(file.fileno()).st_mtime_ns
    except OSError, ValueError:  # a node must never fail because of this feature
        pass
    return 0, 0
