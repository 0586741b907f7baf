"""Reads and seals an evidence directory, from which a run's verdict can be recomputed.

| file | what |
|---|---|
| `history-*.ndjson` | requests, responses and samples of CPU use (loadtest/client/history.py) |
| `ledger-NODE.ndjson` | one replica's log and ledger as of one index (node/storage/export.py) |
| `replicas.json` | each replica's status and audit at the end, and which were in sync |
| `cluster-health.json` | a load test's cluster, before and after the load |
| `cluster-events.json` | that cluster's events, from which its outages are derived |
| `acquirers.json`, `acquirer-NAME.csv` | the acquirers, and each test acquirer's books |
| `system.json`, `listing.json`, `charges.ndjson` | a user's own system, and its bookings |
| `logged-test.json` | instead of `system.json`: the files of another load tool's test |
| `charges-N.ndjson` | its bookings between two commands of a drill |
| `earlier-rows.json` | how many rows it listed before the load, if it lists references |
| `wrong-payments.csv`, `prometheus.json` | its wrong payments, and the series for its report |
| `events.ndjson` | what the runner did and saw, and when |
| `drill.json`, `load-plan.json` | what was run |
| `replay-rows.ndjson` | the row of each replayed request (loadtest/evidence/replay_rows.py) |
| `verdict.json` | figures and findings |
| `manifest.json` | versions, command, and the SHA-256 of every other file |
"""

import csv
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from coordinator.runtime.atomic_files import write_atomically
from loadtest.client import history_file
from loadtest.client.history import History
from loadtest.client.scratch import Scratch
from loadtest.client.scratch.rows import FileRows, SharedFile
from loadtest.evidence.accounts import NOT_READ, OPENING, READING, Opening, Reading
from loadtest.evidence.books import AcquirerBooks, BookEntry
from loadtest.evidence.charges import (
    CHARGES,
    LISTING,
    NOT_LISTED,
    SYSTEM,
    Booking,
    Charges,
    Listing,
    SystemFile,
)
from loadtest.evidence.ledger import (
    NO_ACQUIRER,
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
    group_equal,
)
from loadtest.evidence.logged import LOGGED_TEST, LoggedTest
from loadtest.evidence.target import CLUSTER, RunTarget

MANIFEST: Final = "manifest.json"
ACQUIRERS: Final = "acquirers.json"
REPLICAS: Final = "replicas.json"
FORMAT: Final = 12
"""The evidence format that this release writes; docs/evidence.md lists the differences."""
_LEDGER_FORMAT: Final = 1
_BLOCK_BYTES: Final = 65_536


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
        history = history_file.read(sorted(folder.glob("history-*.ndjson")))
    except (OSError, history_file.HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    return _read_evidence(folder, history, read_ledger)


def scan(folder: Path, history: History) -> Evidence:
    """Return what `read` does, but leave the rows on disk. Raises `EvidenceError`.

    `history` is the folder's, from `history_file.scan`.
    """
    return _read_evidence(folder, history, _scan_ledger)


def _read_evidence(
    folder: Path, history: History, open_ledger: Callable[[Path, Iterable[str]], Ledger]
) -> Evidence:
    """Add a folder's ledgers, audits and books to its history. Raises `EvidenceError`."""
    try:
        if listing := read_target(folder).listing:
            return Evidence(history, (), (), charges=_read_charges(folder, listing, history))
        replicas = _read_replicas(folder / REPLICAS)
        ledgers = tuple(
            open_ledger(path, replicas.counted) for path in sorted(folder.glob("ledger-*.ndjson"))
        )
        acquirers = _read_acquirers(folder, ledgers, history.scratch)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem
    there = {each.replica for each in ledgers}
    missing = tuple(replica for replica in replicas.counted if replica not in there)
    given_up = frozenset(replicas.given_up)
    return Evidence(history, ledgers, replicas.audits, missing, given_up, acquirers=acquirers)


def _read_charges(folder: Path, listing: Listing, history: History) -> Charges:
    opening = read_opening(folder)
    if listing.problem:
        return Charges(listing, opening=opening)
    names = CHARGES, *(checkpoint.file_name for checkpoint in listing.checkpoints)
    last, *earlier = (history.scratch.store(read_bookings(folder / n), Booking) for n in names)
    paths = *(folder / each.reading_name for each in listing.checkpoints), folder / READING
    readings = [read_json(path, Reading) if path.exists() else NOT_READ for path in paths]
    return Charges(listing, last, earlier, opening, readings)


def read_opening(folder: Path) -> Opening:
    """Read the accounts and totals with which a run began. Raises `EvidenceError`."""
    return read_json(folder / OPENING, Opening) if (folder / OPENING).exists() else Opening()


def read_target(folder: Path) -> RunTarget:
    """Read what a run was sent to. Raises `EvidenceError`."""
    if (folder / LOGGED_TEST).exists():
        log = read_json(folder / LOGGED_TEST, LoggedTest)
        listing = read_json(folder / LISTING, Listing)
        return RunTarget(listing=listing, log=log, has_node_logs=False, reports_stages=False)
    if not (folder / SYSTEM).exists():
        return CLUSTER
    system = read_json(folder / SYSTEM, SystemFile)
    path = folder / LISTING
    return RunTarget.of_system(system, read_json(path, Listing) if path.exists() else NOT_LISTED)


def read_bookings(path: Path) -> Iterator[Booking]:
    """Yield the rows of a list of charges. Raises `OSError` and `msgspec.MsgspecError`."""
    with path.open("rb") as lines:
        yield from map(msgspec.json.Decoder(Booking).decode, lines)


def books_path(folder: Path, acquirer: str) -> Path:
    """Return the path of a test acquirer's daily file in an evidence folder."""
    return folder / f"acquirer-{acquirer}.csv"


def list_acquirers(folder: Path) -> tuple[AcquirerBooks, ...]:
    """Read a run's acquirers without their books. Raises `EvidenceError`."""
    path = folder / ACQUIRERS
    return read_json(path, tuple[AcquirerBooks, ...]) if path.exists() else ()


def _read_acquirers(
    folder: Path, ledgers: Iterable[Ledger], scratch: Scratch
) -> tuple[AcquirerBooks, ...]:
    """Read the acquirers with their books, where there are any. Raises `EvidenceError`.

    An acquirer that only a ledger names counts as one whose books are missing.
    """
    listed = list_acquirers(folder)
    named = {record.acquirer for ledger, *_ in group_equal(ledgers) for record in ledger.records}
    unlisted = sorted(named - {"", NO_ACQUIRER, *(each.name for each in listed)})
    return (
        *(
            replace(each, entries=_read_books(books_path(folder, each.name), scratch))
            for each in listed
        ),
        *(AcquirerBooks(name, ()) for name in unlisted),
    )


def _read_books(path: Path, scratch: Scratch) -> Sequence[BookEntry] | None:
    """Parse a daily file; None if there is none. Raises `EvidenceError`."""
    try:
        with path.open(encoding="utf-8", newline="") as file:
            rows = csv.DictReader(file)
            entries = (msgspec.convert(row, BookEntry, strict=False) for row in rows)
            return scratch.store(entries, BookEntry)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as problem:
        raise EvidenceError(f"{path}:{rows.line_num}: {problem}") from problem
    except (OSError, UnicodeError, csv.Error) as problem:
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
    rows: defaultdict[type, list[LedgerLine]] = defaultdict(list)
    for row, _ in _parse_export(lines, where):
        rows[type(row)].append(row)
    return _assemble_ledger({kind: tuple(each) for kind, each in rows.items()}, in_sync)


def _scan_ledger(path: Path, in_sync: Iterable[str]) -> Ledger:
    """Validate a ledger export, and note where its rows are. Raises `EvidenceError`."""
    export = SharedFile(path.open("rb"))
    decode = msgspec.json.Decoder(LedgerLine).decode_lines
    tables: defaultdict[type, FileRows[LedgerLine]] = defaultdict(lambda: FileRows(export, decode))
    offset = 0
    for kind, lines in groupby(_parse_export(export.file, str(path)), lambda each: type(each[0])):
        size = count = 0
        for _, length in lines:
            if size >= _BLOCK_BYTES:
                tables[kind].add_block(offset, size, count)
                offset += size
                size = count = 0
            size += length
            count += 1
        tables[kind].add_block(offset, size, count)
        offset += size
    return _assemble_ledger(tables, in_sync)


def _parse_export(lines: Iterable[bytes | str], where: str) -> Iterator[tuple[LedgerLine, int]]:
    """Yield each row of an export with its length. Raises `EvidenceError` unless it is whole."""
    decode = msgspec.json.Decoder(LedgerLine).decode
    first = row = None
    for number, line in enumerate(lines, start=1):
        try:
            row = decode(line)
        except msgspec.MsgspecError as problem:
            raise EvidenceError(f"{where}:{number}: {problem}") from problem
        first = first or row
        yield row, len(line)
    if not isinstance(first, Meta) or first.format != _LEDGER_FORMAT:
        raise EvidenceError(f"{where}: does not begin with a meta line of format {_LEDGER_FORMAT}")
    if row != End(number - 1):
        raise EvidenceError(f"{where}: is truncated")


def _assemble_ledger(tables: Mapping[type, Sequence[Any]], in_sync: Iterable[str]) -> Ledger:
    """Build a ledger from the rows of its export, by type."""
    meta = tables[Meta][0]
    return Ledger(
        meta=meta,
        entries=tables.get(Entry, ()),
        records=tables.get(Record, ()),
        balances=tables.get(Balance, ()),
        totals=tuple(tables.get(Total, ())),
        closings=tables.get(Closing, ()),
        in_sync=not {meta.node, f"{meta.node}/{meta.disk_id}"}.isdisjoint(in_sync),
        outbox=tuple(tables.get(OutboxMessage, ())),
        decisions=tuple(tables.get(Decision, ())),
        horizon=tables.get(Horizon, [Horizon()])[0],
        forward=tuple(tables.get(Forward, ())),
    )


def seal(folder: Path, manifest: Manifest) -> None:
    """Write a manifest with the SHA-256 of every file now in a run's evidence folder."""
    sealed = replace(manifest, files=_file_digests(folder))
    write_atomically(folder / MANIFEST, msgspec.json.format(msgspec.json.encode(sealed), indent=2))


def read_json[T](path: Path, kind: type[T]) -> T:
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
