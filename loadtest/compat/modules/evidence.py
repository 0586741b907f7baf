"""The first release's `loadtest.evidence`. The structs describe that release's files."""

from pathlib import Path

import msgspec

from loadtest.drills.verdict.old_evidence import Event
from loadtest.evidence import bundle
from loadtest.evidence.bundle import (
    FORMAT,
    MANIFEST,
    REPLICAS,
    EvidenceError,
    digest,
    read,
    read_ledger,
    to_ledger,
)
from loadtest.evidence.ledger import Audit

__all__ = [
    "FORMAT",
    "MANIFEST",
    "REPLICAS",
    "Event",
    "EvidenceError",
    "Manifest",
    "ReplicaState",
    "Replicas",
    "altered",
    "digest",
    "read",
    "read_ledger",
    "seal",
    "to_ledger",
]


class ReplicaState(msgspec.Struct, frozen=True):
    """One replica at the end of a run."""

    replica: str
    node: str
    role: str
    epoch: int
    applied_index: int
    in_sync: bool
    site: str = ""
    why: str = ""


class Replicas(msgspec.Struct, frozen=True):
    """The content of `replicas.json`."""

    states: tuple[ReplicaState, ...]
    audits: tuple[Audit, ...]
    counted: tuple[str, ...] = ()
    absent: dict[str, str] = {}
    given_up: tuple[str, ...] = ()


class Manifest(msgspec.Struct, frozen=True):
    """The content of `manifest.json`."""

    format: int
    name: str
    command: str
    started_at: str
    seed: int
    versions: dict[str, str]
    files: dict[str, str]


def seal(
    folder: Path, *, name: str, command: str, started_at: str, seed: int, versions: dict[str, str]
) -> Path:
    """Write a format 1 manifest of the evidence folder's files, and return its path."""
    bundle.seal(folder, bundle.Manifest(name, command, started_at, seed, versions, format=1))
    return folder / MANIFEST


def altered(folder: Path) -> list[str]:
    """Name the evidence files that are missing, changed or added since the manifest was written."""
    return list(bundle.altered(folder))
