"""Checks a whole replay file and turns it into a script, before any load starts.

Sorting and id lookups use temporary SQLite tables, so memory does not grow with the file.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import apsw

from deploy.inputs.files import naming
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping
from deploy.inputs.values import InputError, quote
from loadtest.client.request import PAYS, STAN_MAX, Type
from loadtest.client.services import Service
from loadtest.evidence.replay_rows import RowsHeader
from loadtest.load.replay.row_index import writing_index
from loadtest.load.replay.rows import ReplayFile, Transaction
from loadtest.load.replay.script import SCHEMA, Step
from loadtest.load.schedule import MAX_TERMINALS, NEAR_PEAK
from loadtest.load.summary import Total, TrafficSummary
from loadtest.load.traffic import FOLLOWS, top_up_type

_DEFAULT_TERMINALS: Final = 100
_ORDER: Final = f"at_s, (original != '') * (1 + (type != {Type.CAPTURE:d})), line"
"""At one time: originals, then captures, then other follow-ups, whatever the order of the file."""
_WORK_TABLES: Final = f"""
PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA temp_store = FILE;
CREATE TEMP TABLE input(line, at_s, service, type, amount, terminal, id, original);
CREATE INDEX input_by_time ON input({_ORDER});
CREATE INDEX input_by_original ON input(original) WHERE original != '';
CREATE INDEX input_by_id ON input(id);
CREATE TEMP TABLE terminals(name PRIMARY KEY, number) WITHOUT ROWID;
CREATE TEMP TABLE originals(id PRIMARY KEY, terminal, stan, service, state, amount) WITHOUT ROWID;
CREATE INDEX originals_by_step ON originals(terminal, stan)"""
_PEAK: Final = """
WITH seconds AS (
    SELECT CAST(at_ms / 1000 AS INT) AS at_s, count(*) AS n FROM steps WHERE NOT setup GROUP BY 1
) SELECT max(n), min(at_s) FROM seconds WHERE n >= ? * (SELECT max(n) FROM seconds)"""
_BUSIEST_TIME: Final = """
SELECT max(n) FROM (SELECT count(*) AS n FROM input GROUP BY CAST((at_s - ?) / ? AS INT))"""
_DOUBTS: Final = {
    "original: names no id, but differs from one only in leading zeros or case; it is read as a "
    "payment outside the file": """
        SELECT line FROM input WHERE original != '' AND original NOT IN (SELECT id FROM input)
        AND lower(ltrim(original, '0')) IN (SELECT lower(ltrim(id, '0')) FROM input WHERE id != '')
        ORDER BY line""",
    "terminal: differs from another only in leading zeros or case; they are read as two": """
        SELECT max(line) FROM (
            SELECT terminal, min(line) AS line FROM input WHERE terminal != '' GROUP BY terminal
        ) GROUP BY lower(ltrim(terminal, '0')) HAVING count(*) > 1 ORDER BY 1""",
    "repeats the id, terminal, time and amount of another row; both are replayed": """
        SELECT max(line) FROM input WHERE id != '' GROUP BY id, terminal, at_s, type, amount
        HAVING count(*) > 1 ORDER BY 1""",
}
"""Each warning, and the query for the lines that it applies to."""

_MAY_FOLLOW: Final = {
    Type.CAPTURE: {Type.AUTHORISE},
    Type.REFUND: {Type.SALE, Type.CAPTURE, Type.REFUND},
    Type.VOID: {Type.SALE, Type.CAPTURE},
    Type.CANCEL: {Type.EARN, Type.REDEEM},
    Type.REVERSAL: {*PAYS, Type.TOP_UP, Type.EARN},
}

Totals = dict[str, tuple[int, int]]
"""The count and amount of each kind of transaction, such as "CREDIT SALE"."""


def add_to(totals: Totals, service: int, kind: int, amount: int) -> None:
    """Add a transaction to the count and amount kept for its service and type."""
    label = f"{Service(service).name} {Type(kind).name}"
    count, total = totals.get(label, (0, 0))
    totals[label] = count + 1, total + amount


@dataclass(frozen=True, slots=True)
class Replay:
    """A compiled file's summary. `setup` counts the requests that are sent besides its `rows`.

    `peak_rate` is the number of rows in the busiest second; `peak_at_s` is the first close to it.
    """

    rows: int
    setup: int
    terminals: int
    duration_s: float
    totals: Totals
    ignored_columns: list[str]
    peak_rate: int
    peak_at_s: float
    summary: TrafficSummary | None = None


class _Original(NamedTuple):
    """A payment so far: `state` is the type of its latest transaction, `amount` what remains."""

    terminal: int
    stan: int
    service: int
    state: int
    amount: int


def compile_replay(
    path: Path,
    script: Path | None,
    speed: float = 1.0,
    terminals: int | None = None,
    mapping: TableMapping = NO_MAPPING,
) -> Replay:
    """Compile a transaction file into a replay script for at most `terminals` terminals.

    If `script` is None, only check the file. Raises `InputError`.
    """
    file = ReplayFile(path, mapping)
    usual = MAX_TERMINALS if "terminal" in file.table.found else _DEFAULT_TERMINALS
    try:
        with closing(apsw.Connection(str(script or ""))) as database:
            database.execute(f"{_WORK_TABLES}; {SCHEMA}; BEGIN").fetchall()
            database.executemany("INSERT INTO input VALUES (?, ?, ?, ?, ?, ?, ?, ?)", file)
            scheduler = _Scheduler(database, terminals or usual)
            with writing_index(script, _describe(file, database, speed)) as record:
                for elapsed_s, each in _in_time_order(database, file.times.resolution_s):
                    with naming(f"{path}: line {each.line}"):
                        record(scheduler.add(each, 1000 * elapsed_s / speed), each)
            replay = scheduler.finish(file)
            database.execute("COMMIT")
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError, OSError) as problem:
        raise InputError(f"{path}: cannot write temporary files (TMPDIR): {problem}") from problem
    return replay


def _describe(file: ReplayFile, database: apsw.Connection, speed: float) -> RowsHeader:
    """Describe a file that has been read, for the index of its rows."""
    start_s, last_s = database.execute("SELECT min(at_s), max(at_s) FROM input").get
    name = file.path.name.encode(errors="replace").decode()
    end_s = last_s + file.times.resolution_s
    return RowsHeader(name, file.table.summary().format, file.times.kind, start_s, end_s, speed)


def _in_time_order(
    database: apsw.Connection, resolution_s: float
) -> Iterator[tuple[float, Transaction]]:
    """Yield a replay's transactions in time order, spreading out those with equal timestamps.

    They are spread evenly over their minute or second.
    """
    start_s = database.execute("SELECT min(at_s) FROM input").get
    rows = database.execute(f"SELECT * FROM input ORDER BY {_ORDER}")
    for at_s, group in itertools.groupby(rows, key=lambda row: row[1]):
        count = database.execute("SELECT count(*) FROM input WHERE at_s = ?", (at_s,)).get
        for position, (line, _, service, kind, *rest) in enumerate(group):
            each = Transaction(line, at_s, Service(service), Type(kind), *rest)
            yield at_s - start_s + resolution_s * position / count, each


class _Scheduler:
    """Assigns transactions to terminals. A follow-up goes to its original's, to stay in order."""

    def __init__(self, database: apsw.Connection, terminals: int) -> None:
        self._execute = database.execute
        self._numbers = itertools.cycle(range(terminals))
        self._last: dict[int, Step] = {}
        self._top_ups: dict[tuple[int, Service], Step] = {}
        self._spent: Counter[Step] = Counter()
        self._totals: Totals = {}

    def add(self, each: Transaction, at_ms: float) -> Step:
        """Add a transaction, and return its step. Raises `InputError` if a ledger would refuse."""
        service, kind, amount = each.service, each.type, each.amount
        if kind in FOLLOWS:
            payment = _apply_follow_up(self._original(each, at_ms), each)
            step = self._append(
                payment.terminal, at_ms, service, kind, amount, original=payment.stan
            )
            self._execute(
                "UPDATE originals SET state = ?, amount = ? WHERE terminal = ? AND stan = ?",
                (payment.state, payment.amount, payment.terminal, payment.stan),
            )
        else:
            step = self._append(self._terminal(each.terminal), at_ms, service, kind, amount)
            payment = _Original(step.terminal, step.stan, service, kind, amount)
        if each.id:
            try:
                self._execute("INSERT INTO originals VALUES (?,?,?,?,?,?)", (each.id, *payment))
            except apsw.ConstraintError:
                referrer = "SELECT min(line) FROM input WHERE original = ? AND original != ''"
                if line := self._execute(referrer, (each.id,)).get:
                    raise InputError(
                        f"id: {quote(each.id)} is not unique, and line {line} refers to it"
                    ) from None
        add_to(self._totals, service, kind, amount)
        return step

    def finish(self, file: ReplayFile) -> Replay:
        """Set each prepaid account's initial top-up to its total spending; return the `Replay`."""
        for step, amount in self._spent.items():
            update = "UPDATE steps SET amount = ? WHERE terminal = ? AND stan = ?"
            self._execute(update, (amount, step.terminal, step.stan))
        rows = sum(count for count, _ in self._totals.values())
        peak_rate, peak_at_s = self._execute(_PEAK, (NEAR_PEAK,)).get
        return Replay(
            rows=rows,
            setup=sum(step.stan for step in self._last.values()) - rows,
            terminals=len(self._last),
            duration_s=max(step.at_ms for step in self._last.values()) / 1000,
            totals=dict(sorted(self._totals.items())),
            ignored_columns=file.ignored,
            peak_rate=peak_rate,
            peak_at_s=peak_at_s,
            summary=self._summarise(file, rows),
        )

    def _summarise(self, file: ReplayFile, rows: int) -> TrafficSummary:
        """Warn of doubtful rows in a replay file, and return its duration, peak rate and totals."""
        for warning, query in _DOUBTS.items():
            for (line,) in self._execute(query):
                file.table.warn(line, warning)
        start_s, end_s = self._execute("SELECT min(at_s), max(at_s) FROM input").get
        period_s = max(1.0, file.times.resolution_s)
        return TrafficSummary(
            **vars(file.table.summary()),
            start=file.times.format(start_s),
            end=file.times.format(end_s),
            span_s=round(end_s - start_s, 6),
            peak_per_s=math.ceil(self._execute(_BUSIEST_TIME, (start_s, period_s)).get / period_s),
            requests=rows,
            totals={kind: Total(*each) for kind, each in sorted(self._totals.items())},
        )

    def _terminal(self, name: str) -> int:
        """Map a file's terminal id to a simulated terminal; round-robin if the id is empty."""
        if not name:
            return next(self._numbers)
        number = self._execute("SELECT number FROM terminals WHERE name = ?", (name,)).get
        if number is None:
            number = next(self._numbers)
            self._execute("INSERT INTO terminals VALUES (?, ?)", (name, number))
        return int(number)

    def _original(self, each: Transaction, at_ms: float) -> _Original:
        """Return the payment that a refund or void refers to, adding one if the file lacks it."""
        if each.original:
            key = (each.original,)
            if found := self._execute("SELECT * FROM originals WHERE id = ?", key).get:
                return _Original(*found[1:])
            if line := self._execute("SELECT min(line) FROM input WHERE id = ?", key).get:
                raise InputError(f"original: line {line} is not earlier than this transaction")
        if each.type is Type.REVERSAL:
            raise InputError("original: a reversal needs the id of a row in this file")
        terminal, kind = self._terminal(each.terminal), FOLLOWS[each.type]
        step = self._append(terminal, at_ms, each.service, kind, each.amount, setup=True)
        return _Original(terminal, step.stan, each.service, kind, each.amount)

    def _append(
        self,
        terminal: int,
        at_ms: float,
        service: Service,
        kind: Type,
        amount: int,
        *,
        setup: bool = False,
        original: int = 0,
    ) -> Step:
        """Store a request as a terminal's next replay step, and return that step.

        The first payment from a prepaid account is preceded by a top-up.
        """
        if service.facts.top_ups and kind in PAYS:
            if (terminal, service) not in self._top_ups:
                top_up = self._append(terminal, at_ms, service, top_up_type(service), 0, setup=True)
                self._top_ups[terminal, service] = top_up
            self._spent[self._top_ups[terminal, service]] += amount
        last = self._last.get(terminal)
        stan = last.stan + 1 if last else 1
        if stan > STAN_MAX:
            raise InputError(f"a terminal can send at most {STAN_MAX:,} transactions")
        if setup:  # while the terminal is idle, so that it does not delay the row
            at_ms = (at_ms + (last.at_ms if last else 0)) / 2
        step = Step(terminal, stan, at_ms, service, kind, amount, setup, original)
        self._execute("INSERT INTO steps VALUES (?, ?, ?, ?, ?, ?, ?, ?)", step)
        self._last[terminal] = step
        return step


def _apply_follow_up(original: _Original, each: Transaction) -> _Original:
    """Return a payment updated by a refund, void or capture; `InputError` if that is invalid."""
    if original.service != each.service:
        raise InputError(f"service: the original is {Service(original.service).name}")
    if original.state not in _MAY_FOLLOW[each.type]:
        raise InputError(f"type: {each.type.name} cannot follow {Type(original.state).name}")
    partial = each.type in (Type.CAPTURE, Type.REFUND)
    if each.amount > original.amount or (each.amount < original.amount and not partial):
        bound = "at most" if partial else "exactly"
        raise InputError(f"amount: expected {bound} the original's remaining {original.amount:,}")
    remaining = each.amount if each.type is Type.CAPTURE else original.amount - each.amount
    return original._replace(state=each.type, amount=remaining)
