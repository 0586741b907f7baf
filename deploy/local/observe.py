"""Observes real processes, to confirm that an injected fault took effect."""

import time
from pathlib import Path
from typing import Final

from deploy.clusters.node_client import StatusPoll
from node.storage.faults import hit_marker

_CLOCK_TOLERANCE_S: Final = 0.1


def is_suspended(pid: int) -> bool:
    """Whether the kernel reports the process as stopped by a signal."""
    try:
        return b"\nState:\tT" in Path(f"/proc/{pid}/status").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False


def disk_fault_hit(fault_file: Path, log: bytes) -> bool:
    """Whether a node's log shows that the currently injected disk fault has affected its I/O."""
    return fault_file.exists() and hit_marker(fault_file.stat().st_mtime_ns).encode() in log


def clock_is_offset(
    poll: StatusPoll, node: str, offset_s: float, tolerance_s: float = _CLOCK_TOLERANCE_S
) -> bool:
    """Whether a node responds with a wall clock that differs from ours by `offset_s`."""
    sent_s = time.time()
    wall_ms = poll.wall_ms(node)
    if wall_ms is None:
        return False
    corrected_s = wall_ms / 1000 - offset_s
    return sent_s - tolerance_s <= corrected_s <= time.time() + tolerance_s
