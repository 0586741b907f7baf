"""Compares the disk space that a load test will need with what is free, before it starts."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from loadtest.client.history_file import BYTES_PER_REQUEST, SCRATCH_BYTES_PER_REQUEST
from loadtest.evidence.bundle import EvidenceError
from loadtest.gate.ramp import RAMP
from loadtest.load.schedule import Profile

_EXPORT_BYTES_PER_REQUEST: Final = 1_100  # a record, and a log entry of its own
_REPLICA_BYTES_PER_REQUEST: Final = 300  # docs/operations/disk-sizing.md


def estimate_bytes(requests: float, ledgers: int) -> float:
    """Return the peak disk use of a run's history, exported `ledgers` and temporary files."""
    exported = ledgers * _EXPORT_BYTES_PER_REQUEST
    return requests * (BYTES_PER_REQUEST + SCRATCH_BYTES_PER_REQUEST + exported)


def check_disk_space(
    folder: Path,
    profile: Profile,
    ledgers: int,
    warn: Callable[[str], None],
    local_replicas: int = 0,
) -> None:
    """Raise `EvidenceError` if the history cannot fit, and warn if the verdict's files may not.

    `local_replicas` keep their growing ledgers on the same disk.
    A ramp only gets the warning, because it usually stops long before its planned end.
    """
    existing = next(each for each in (folder, *folder.parents) if each.exists())
    free = shutil.disk_usage(existing).free
    cluster = profile.requests * local_replicas * _REPLICA_BYTES_PER_REQUEST
    during_load = profile.requests * BYTES_PER_REQUEST + cluster
    needed = estimate_bytes(profile.requests, ledgers) + cluster
    stored = "their history and the local cluster," if local_replicas else "their history"
    text = (
        f"{profile.requests:,.0f} requests need about {_format_size(during_load)} of disk space "
        f"for {stored} and up to {_format_size(needed)} for the verdict, but {existing} has "
        f"{_format_size(free)} free; shorten the test or free some space"
    )
    if free < during_load and profile.name != RAMP.name:
        raise EvidenceError(text)
    if free < needed:
        warn(f"warning: {text}")


def _format_size(size: float) -> str:
    """Format a number of bytes in GB or MB."""
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{size / 1e6:,.1f} MB"
