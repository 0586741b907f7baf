"""Writes seeded evidence with timeouts, reversals and random damage to every kind of file."""

import csv
from functools import cache
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import msgspec
from msgspec.structs import asdict, replace

from loadtest.client.history import Intent, Mark, Result, ResultRecord
from loadtest.evidence import bundle
from loadtest.evidence.books import BookEntry, to_entries
from tests.loadtest.sample_acquirers import ACQUIRER, generate_acquired_sample
from tests.loadtest.sample_evidence import NODES

_sample = cache(generate_acquired_sample)


@cache
def _intact_files(actions):
    with TemporaryDirectory() as name:
        folder = _sample(actions).write(Path(name))
        return {path.name: path.read_bytes() for path in folder.iterdir()}


def write_damaged_evidence(folder: Path, seed: int) -> Path:
    random = Random(seed)
    # Several tests use the first seeds. The rarest damage needs the larger sample.
    actions = 100 if seed < 6 else 200
    sample = _sample(actions)
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in _intact_files(actions).items():
        (folder / name).write_bytes(content)
    history = msgspec.to_builtins(list(_with_timeouts(sample.history, actions, random)))
    _write(folder / "history-0.ndjson", _damage(history, random))
    for node in NODES:
        path = folder / f"ledger-{node}.ndjson"
        meta, *rows, end = msgspec.json.Decoder().decode_lines(path.read_bytes())
        rows = _damage(rows, random)
        if seed % 4 == 1:
            meta |= {"run_end_index": 1, "index": meta["index"] + random.randrange(2)}
        if seed % 5 == 1:
            start_ms = 1_700_000_000_000 + random.randrange(300)
            rows.append({"kind": "horizon", "date": 20261124, "start_ms": start_ms, "removed": 1})
        _write(path, [meta, *rows, end | {"lines": len(rows) + 1}])
    (folder / bundle.ACQUIRERS).write_bytes(msgspec.json.encode([ACQUIRER]))
    with bundle.books_path(folder, ACQUIRER.name).open("w") as file:
        books = csv.DictWriter(file, BookEntry.__struct_fields__[:-1], extrasaction="ignore")
        books.writeheader()
        books.writerows(_damage(list(map(asdict, to_entries(sample.books.entries))), random))
    return folder


def _write(path, rows):
    path.write_bytes(msgspec.json.Encoder().encode_lines(rows))


def _with_timeouts(lines, actions, random):
    """Spread a history over 20 s, in which requests are slow, fail, or are answered late."""
    yield Mark("load began", random.choice([0, 500]))
    if random.random() < 0.8:
        yield Mark("arrivals stopped", 20_000)
    outage_ms = random.choice([0, 15_000, 19_800, 19_900, *[99_000] * 4])
    failures = random.sample([Result.UNKNOWN, Result.REFUSED], random.randint(1, 2))
    share = random.choice([0, 0.02, 0.4])
    for line in lines:
        if isinstance(line, Intent | ResultRecord):
            line = replace(line, intended_ms=20_000 // actions * line.intended_ms)
        if not isinstance(line, ResultRecord):
            yield line
            continue
        due_ms = line.intended_ms
        heard_ms = due_ms + round(random.lognormvariate(4, 1.5))
        line = replace(line, sent_ms=due_ms, heard_ms=heard_ms, attempts=random.randint(1, 2))
        if due_ms < outage_ms and random.random() >= share:
            yield line
            continue
        code = random.choice(["NOT_FOUND", "ALREADY_EXISTS", "FAILED_PRECONDITION"])
        yield replace(line, result=random.choice(failures), reply=None, code=code)
        if due_ms < outage_ms and random.random() < 0.5:
            yield replace(line, heard_ms=heard_ms + random.choice([0, 9_000]), resolved="late")


def _damage(rows, random):
    """Drop or repeat some rows, or give them one field of another row of their kind."""

    @cache
    def positions_of(kind):
        return [position for position, row in enumerate(rows) if row.get("kind") == kind]

    for _ in range(random.choice([0, 2, 30, 150])):
        position = random.randrange(2, len(rows))
        row = rows[position]
        action = random.random()
        if action < 0.1:
            del rows[position]
            positions_of.cache_clear()
        elif action < 0.2:
            rows.insert(random.randrange(2, len(rows)), row)
            positions_of.cache_clear()
        else:
            other = rows[random.choice(positions_of(row.get("kind")))]
            name = random.choice(list(other))
            rows[position] = row | {name: "OTHER" if name == "merchant" else other[name]}
    return rows
