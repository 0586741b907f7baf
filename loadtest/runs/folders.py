"""Gives each of several simultaneous runs folders of its own."""

import datetime
import fcntl
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def reserve_cluster_folder(usual: Path) -> Iterator[Path]:
    """Reserve `usual` for the block, or `usual-2` and so on while other runs have it."""
    for number in itertools.count(1):
        folder = usual if number == 1 else Path(f"{usual}-{number}")
        folder.mkdir(parents=True, exist_ok=True)
        lock = os.open(folder, os.O_DIRECTORY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        else:
            yield folder
            return
        finally:
            os.close(lock)


@contextmanager
def link_cluster(folder: Path, clusters: Path) -> Iterator[bool]:
    """Link a reserved folder into `clusters` for the block, where `--topology NAME` finds it.

    Yields False if a cluster has that name, or `clusters` is not writable. A link that a killed run
    left behind is reused.
    """
    link = clusters / folder.name
    with suppress(OSError):
        clusters.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(folder.resolve(), clusters.resolve()))
    is_linked = link.resolve() == folder.resolve()
    try:
        yield is_linked
    finally:
        if is_linked:
            link.unlink(missing_ok=True)


def create_evidence_folder(parent: Path, started: datetime.datetime, name: str) -> Path:
    """Create a folder that is named for a run's start, or for the next second that is not taken."""
    parent.mkdir(parents=True, exist_ok=True)
    while True:
        folder = parent / f"{started:%Y%m%d-%H%M%S}-{name}"
        try:
            folder.mkdir()
        except FileExistsError:
            started += datetime.timedelta(seconds=1)
        else:
            return folder
