"""Reads and seals an evidence directory, from which a run's verdict can be recomputed.

| file | what |
|---|---|
| `history-*.ndjson` | requests, responses and samples of CPU use (loadtest/client/history.py) |
| `ledger-NODE.ndjson` | one replica's log and ledger as of one index (node/storage/export.py) |
| `replicas.json` | each replica's status and audit at the end, and which were in sync |
| `acquirers.json`, `acquirer-NAME.csv` | the acquirers, and each test acquirer's books |
| `events.ndjson` | what the runner did and saw, and when |
| `drill.json`, `load-plan.json` | what was run |
| `replay-rows.ndjson` | the row of each replayed request (loadtest/evidence/replay_rows.py) |
| `verdict.json` | figures and findings |
| `manifest.json` | versions, command, and the SHA-256 of every other file |
"""

from __future__ import annotations

import csv
import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from loadtest.client import history_file
from loadtest.evidence.books import AcquirerBooks, BookEntry
from loadtest.evidence.ledger import (
    Audit,
    Balance,
    Closing,
    Decision,
    End,
    Entry,
    Evidence,
    Forward,
    Horizon,
    Ledger,
    LedgerLine,
    Meta,
    OutboxMessage,
    Record,
    Total,
)

MANIFEST: Final = "manifest.json"
ACQUIRERS: Final = "acquirers.json"
REPLICAS: Final = "replicas.json"
FORMAT: Final = 6
"""The evidence format that this release writes; docs/evidence.md lists the differences."""
_LEDGER_FORMAT: Final = 1

_T = TypeVar("_T")


class EvidenceError(ValueError):
    """Missing or corrupt evidence; the message names the file and the problem."""


class Replicas(msgspec.Struct, frozen=True):
    """The status and audit of every replica at the end of a run (`replicas.json`).

    A state is None if the node was unreachable. `counted`: the leader's in-sync replicas, as
    node/disk. `given_up`: those discarded by a forced failover.
    """

    states: dict[str, dict[str, Any] | None]
    audits: tuple[Audit, ...]
    counted: tuple[str, ...] = ()
    given_up: tuple[str, ...] = ()


class Manifest(msgspec.Struct, frozen=True):
    """A run's command, seed and versions, and the SHA-256 of every evidence file."""

    name: str
    command: str
    started_at: str
    seed: int
    versions: dict[str, str]
    files: dict[str, str] = {}
    format: int = FORMAT


def read(folder: Path) -> Evidence:
    """Load the histories, ledgers, audits and books of a folder. Raises `EvidenceError`."""
    try:
        told = history_file.read(sorted(folder.glob("history-*.ndjson")))
        replicas = _read_replicas(folder / REPLICAS)
        ledgers = tuple(
            read_ledger(path, replicas.counted) for path in sorted(folder.glob("ledger-*.ndjson"))
        )
    except (OSError, history_file.HistoryError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    there = {each.replica for each in ledgers}
    missing = tuple(replica for replica in replicas.counted if replica not in there)
    given_up, acquirers = frozenset(replicas.given_up), _read_acquirers(folder, ledgers)
    return Evidence(told, ledgers, replicas.audits, missing, given_up, acquirers=acquirers)


def books_path(folder: Path, acquirer: str) -> Path:
    """Return the path of a test acquirer's daily file in an evidence folder."""
    return folder / f"acquirer-{acquirer}.csv"


def list_acquirers(folder: Path) -> tuple[AcquirerBooks, ...]:
    """Read a run's acquirers without their books. Raises `EvidenceError`."""
    path = folder / ACQUIRERS
    return read_json(path, tuple[AcquirerBooks, ...]) if path.exists() else ()


def _read_acquirers(folder: Path, ledgers: Iterable[Ledger]) -> tuple[AcquirerBooks, ...]:
    """Read the acquirers with their books, where there are any. Raises `EvidenceError`.

    An acquirer that only a ledger names counts as one whose books are missing.
    """
    listed = list_acquirers(folder)
    named = {record.acquirer for ledger in ledgers for record in ledger.records}
    unlisted = sorted(named - {"", *(each.name for each in listed)})
    return (
        *(replace(each, entries=_read_books(books_path(folder, each.name))) for each in listed),
        *(AcquirerBooks(name, ()) for name in unlisted),
    )


def _read_books(path: Path) -> tuple[BookEntry, ...] | None:
    """Parse a daily file; None if there is none. Raises `EvidenceError`."""
    try:
        with path.open(encoding="utf-8", newline="") as file:
            return msgspec.convert(list(csv.DictReader(file)), tuple[BookEntry, ...], strict=False)
    except FileNotFoundError:
        return None
    except (OSError, UnicodeError, csv.Error, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def _read_replicas(path: Path) -> Replicas:
    """Parse `replicas.json`, in the current format or the first release's."""
    content = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
    if isinstance(content.get("states"), list):  # the first release's layout
        states = msgspec.convert(content["states"], list[dict[str, Any]])
        content["states"] = {str(state.get("node")): state for state in states}
    return msgspec.convert(content, Replicas)


def read_ledger(path: Path, in_sync: Iterable[str]) -> Ledger:
    """Read a complete ledger export. Raises `EvidenceError`."""
    with path.open("rb") as file:
        return to_ledger(file, in_sync, str(path))


def to_ledger(lines: Iterable[bytes | str], in_sync: Iterable[str], where: str) -> Ledger:
    """Parse a complete ledger export. Raises `EvidenceError`, naming `where` as the source.

    `in_sync` lists replicas as `node/disk`. A node's name alone stands for any of its disks.
    """
    decode = msgspec.json.Decoder(LedgerLine).decode
    rows: list[LedgerLine] = []
    for number, line in enumerate(lines, start=1):
        try:
            rows.append(decode(line))
        except msgspec.MsgspecError as problem:
            raise EvidenceError(f"{where}:{number}: {problem}") from problem
    if not rows or not isinstance(rows[0], Meta) or rows[0].format != _LEDGER_FORMAT:
        raise EvidenceError(f"{where}: does not begin with a meta line of format {_LEDGER_FORMAT}")
    if not isinstance(rows[-1], End) or rows[-1].lines != len(rows) - 1:
        raise EvidenceError(f"{where}: is truncated")
    meta = rows[0]
    return Ledger(
        meta=meta,
        entries=tuple(row for row in rows if isinstance(row, Entry)),
        records=tuple(row for row in rows if isinstance(row, Record)),
        balances=tuple(row for row in rows if isinstance(row, Balance)),
        totals=tuple(row for row in rows if isinstance(row, Total)),
        closings=tuple(row for row in rows if isinstance(row, Closing)),
        in_sync=not {meta.node, f"{meta.node}/{meta.disk_id}"}.isdisjoint(in_sync),
        outbox=tuple(row for row in rows if isinstance(row, OutboxMessage)),
        decisions=tuple(row for row in rows if isinstance(row, Decision)),
        horizon=next((row for row in rows if isinstance(row, Horizon)), Horizon()),
        forward=tuple(row for row in rows if isinstance(row, Forward)),
    )


def seal(folder: Path, manifest: Manifest) -> None:
    """Write a manifest with the SHA-256 of every file now in a run's evidence folder."""
    sealed = replace(manifest, files=_file_digests(folder))
    (folder / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(sealed), indent=2))


def read_json(path: Path, kind: type[_T]) -> _T:
    """Decode a JSON evidence file as the type `kind`. Raises `EvidenceError`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def read_manifest(folder: Path) -> Manifest:
    """Read an evidence folder's manifest. Raises `EvidenceError`."""
    path = folder / MANIFEST
    manifest = read_json(path, Manifest)
    if not 1 <= manifest.format <= FORMAT:
        raise EvidenceError(
            f"{path}: evidence format {manifest.format} is not supported; "
            f"this release reads formats 1 to {FORMAT}"
        )
    return manifest


def altered(folder: Path) -> dict[str, str]:
    """List a run's files changed, missing or added since its manifest. Raises `EvidenceError`."""
    sealed, now = read_manifest(folder).files, _file_digests(folder)
    found = {name: "changed" for name in sealed if now.get(name, sealed[name]) != sealed[name]}
    found |= dict.fromkeys(sealed.keys() - now.keys(), "missing")
    found |= dict.fromkeys(now.keys() - sealed.keys(), "added")
    return dict(sorted(found.items()))


def _file_digests(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of every file in the folder except the manifest."""
    return {
        path.relative_to(folder).as_posix(): digest(path)
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.name != MANIFEST
    }


def digest(path: Path) -> str:
    """The SHA-256 of a file, in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
