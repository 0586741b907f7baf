"""Keeps a load test's folder readable if its command never gets to seal it."""

import fcntl
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from coordinator.runtime.atomic_files import write_atomically
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.record import CRITERIA, to_criteria
from loadtest.evidence import bundle
from loadtest.evidence.bundle import Manifest

HISTORY: Final = "history-load.ndjson"
STARTED: Final = "load-started.json"

_RESERVED_BYTES: Final = 128 * 1024


@dataclass(frozen=True, slots=True)
class Started:
    """What is known before the load. The manifest lists no files."""

    manifest: Manifest
    criteria: Criteria


@contextmanager
def running(folder: Path, started: Started) -> Iterator[None]:
    """Record the start of a run, and hold a lock that shows it as running. Raises `OSError`."""
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / STARTED, msgspec.json.format(msgspec.json.encode(started)))
    with locked(folder):
        yield


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Show a run as running, so that no other command starts to finish it."""
    with (folder / STARTED).open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def reserving_space(folder: Path) -> Iterator[None]:
    """Keep disk space for the verdict until the block ends. Raises `OSError`."""
    with tempfile.TemporaryFile(dir=folder) as file:
        os.posix_fallocate(file.fileno(), 0, _RESERVED_BYTES)
        yield


def is_unsealed(folder: Path) -> bool:
    """Whether the folder is that of a load test which has recorded no verdict."""
    return (folder / STARTED).exists() and not (folder / bundle.MANIFEST).exists()


def is_abandoned(folder: Path) -> bool:
    """Whether a load test began its load, and its command ended without recording a verdict."""
    if not is_unsealed(folder) or _is_running(folder):
        return False
    return any(each.stat().st_size for each in folder.glob("history-load*"))


def lacks_only_verdict(folder: Path) -> bool:
    """Whether a load test's command ended while it was computing the verdict."""
    return is_abandoned(folder) and (folder / CRITERIA).exists()


def _is_running(folder: Path) -> bool:
    """Whether the command of an unsealed load test is still alive."""
    with (folder / STARTED).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def is_load_test(folder: Path) -> bool:
    """Whether evidence is from a load test, not a drill. Raises `EvidenceError`."""
    return is_unsealed(folder) or CRITERIA in bundle.read_manifest(folder).files


class _Stored(msgspec.Struct):
    manifest: Manifest
    criteria: dict[str, Any]


def read_started(folder: Path) -> Started:
    """Read what a run recorded before its load. Raises `EvidenceError`."""
    stored = bundle.read_json(folder / STARTED, _Stored)
    return Started(stored.manifest, to_criteria(stored.criteria, folder / STARTED))


def read_unsealed(folder: Path) -> Started:
    """Read the start of a run, with criteria that cannot pass. Raises `EvidenceError`."""
    started = read_started(folder)
    cause = "it is still running" if _is_running(folder) else "its command was stopped early"
    return replace(started, criteria=replace(started.criteria, unfinished=cause))
