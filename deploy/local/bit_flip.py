"""Flips one bit in a node's database file, as failing storage does, and tracks that bit."""

from __future__ import annotations

import os
import random
from dataclasses import dataclass
from pathlib import Path

from deploy.clusters import ClusterError
from deploy.clusters.interface import Corruption
from node.storage.database import DATABASE
from node.storage.recovery import DISK


@dataclass(frozen=True, slots=True)
class BitFlip:
    """A flipped `bit` at `offset` of the database in the data directory `folder`.

    `value` is the byte after the flip. `inode` identifies the file after it was archived.
    """

    folder: Path
    inode: int
    offset: int
    bit: int
    value: int

    def __str__(self) -> str:
        return f"flipped bit {self.bit} of byte {self.offset} in {DATABASE}"

    def state(self) -> Corruption:
        """Reports whether the flipped bit is still present, overwritten or archived.

        Raises `ClusterError`.
        """
        try:
            with (self.folder / DISK / DATABASE).open("rb") as file:
                if os.fstat(file.fileno()).st_ino != self.inode:
                    return Corruption.ARCHIVED
                is_flipped = os.pread(file.fileno(), 1, self.offset) == bytes([self.value])
        except FileNotFoundError:
            return Corruption.ARCHIVED
        except OSError as problem:
            raise ClusterError(f"cannot read the database in {self.folder}: {problem}") from problem
        return Corruption.PRESENT if is_flipped else Corruption.OVERWRITTEN


def flip_random_bit(folder: Path, rng: random.Random) -> BitFlip:
    """Flip any one bit of the database in the data directory `folder`. Raises `ClusterError`."""
    path = folder / DISK / DATABASE
    try:
        with path.open("r+b") as file:
            status = os.fstat(file.fileno())
            if not status.st_size:
                raise ClusterError(f"{path} is empty")
            offset, bit = int(rng.random() * status.st_size), rng.randrange(8)
            value = os.pread(file.fileno(), 1, offset)[0] ^ (1 << bit)
            os.pwrite(file.fileno(), bytes([value]), offset)
    except OSError as problem:
        raise ClusterError(f"cannot change {path}: {problem.strerror}") from problem
    return BitFlip(folder, status.st_ino, offset, bit, value)
