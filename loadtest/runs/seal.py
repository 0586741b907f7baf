"""The files that every run seals, and the comparison of sealed results with recomputed ones."""

import importlib.metadata
import math
import platform
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import write_atomically
from loadtest.checkers import Finding
from loadtest.evidence import bundle
from loadtest.evidence.ruling import Ruling

VERDICT: Final = "verdict.json"
EVENTS: Final = "events.ndjson"
_TOLERANCE_MS: Final = 0.001


@dataclass(frozen=True, slots=True)
class Difference:
    """A recomputed value that differs from the sealed one."""

    what: str
    sealed: str
    now: str


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """The result of verifying an evidence directory.

    `sealed` is None if the sealed verdict is unreadable. `altered`: changed, added and missing
    files. `notes`: why something could not be recomputed. Unless the verdict `is_recomputed`, it
    is that of an earlier format, and `now` is None.
    """

    folder: str
    seal: str
    files: int
    altered: dict[str, str]
    notes: tuple[str, ...] = ()
    sealed: Ruling | None = None
    now: Ruling | None = None
    findings: tuple[Finding, ...] = ()
    differences: tuple[Difference, ...] = ()
    is_recomputed: bool = True

    @property
    def holds(self) -> bool:
        """Whether the evidence is intact and the recomputed results match the stored ones."""
        same = self.sealed is not None and (self.sealed is self.now or not self.is_recomputed)
        return same and not self.altered and not self.differences

    def to_json(self) -> bytes:
        """Return what `verify --json` prints."""
        return msgspec.json.encode({**asdict(self), "holds": self.holds})


def check_seal(folder: Path) -> VerificationResult:
    """Compare the evidence files with their manifest's hashes. Raises `EvidenceError`."""
    files = len(bundle.read_manifest(folder).files)
    seal = bundle.digest(folder / bundle.MANIFEST)
    return VerificationResult(str(folder), seal, files, bundle.altered(folder))


def write_json(path: Path, content: object) -> None:
    """Write an evidence file as indented JSON."""
    write_atomically(path, msgspec.json.format(msgspec.json.encode(content), indent=2))


def versions() -> dict[str, str]:
    """The Python, system and library versions for the manifest."""
    packages = ("grpcio", "locust", "gevent", "apsw", "protobuf")
    return {
        "python": sys.version.split()[0],
        "system": platform.platform(),
        **{name: importlib.metadata.version(name) for name in packages},
    }


def _describe(value: object) -> str:
    """Format a stored or recomputed result value for the evidence verification report."""
    return "missing" if value is None else str(value)


def differing(
    sealed: Mapping[str, object],
    recomputed: Mapping[str, object],
) -> Iterator[Difference]:
    """Yield a `Difference` for each stored result value that differs from the recomputed one."""
    for name in {**sealed, **recomputed}:
        was, now = sealed.get(name), recomputed.get(name)
        if not _is_close(was, now):
            yield Difference(name, _describe(was), _describe(now))


def _is_close(one: object, other: object) -> bool:
    """Whether two values are equal, with a rounding tolerance for numbers."""
    if isinstance(one, int | float) and isinstance(other, int | float):
        return math.isclose(one, other, rel_tol=0.0, abs_tol=_TOLERANCE_MS)
    return one == other
