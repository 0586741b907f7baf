"""Checks a whole replay file and turns it into a script, before any load starts.

Sorting and id lookups use temporary SQLite tables, so memory does not grow with the file.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from deploy.inputs.bulk_insert import insert_rows
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping
from deploy.inputs.values import InputError, quote
from loadtest.client.request import PAYS, STAN_MAX, Type
from loadtest.client.services import Service
from loadtest.evidence.replay_rows import RowsHeader
from loadtest.load.replay.rows import ReplayFile, Transaction
from loadtest.load.replay.script import SCHEMA, Step
from loadtest.load.schedule import MAX_TERMINALS, NEAR_PEAK
from loadtest.load.summary import Total, TrafficSummary
from loadtest.load.traffic import FOLLOWS, top_up_type
lazy from loadtest.load.replay.row_index import writing_index

_DEFAULT_TERMINALS: Final = 100
_CACHED_TERMINALS: Final = 65_536
_BATCH_ROWS: Final = 2000
_PREPAID: Final = frozenset(each for each in Service if each.facts.top_ups)
_ORDER: Final = f"at_s, (original != '') * (1 + (type != {Type.CAPTURE:d})), line"
"""At one time: originals, then captures, then other follow-ups, whatever the order of the file."""
_WORK_TABLES: Final = """
PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA temp_store = FILE;
CREATE TEMP TABLE input(line, at_s, service, type, amount, terminal, id, original);
CREATE TEMP TABLE counts(at_s, n);
CREATE TEMP TABLE terminals(name PRIMARY KEY, number) WITHOUT ROWID;
CREATE TEMP TABLE originals(id PRIMARY KEY, terminal, stan, service, state, amount) WITHOUT ROWID;
CREATE INDEX originals_by_step ON originals(terminal, stan)"""
_INDEX_INPUT: Final = f"""
CREATE INDEX input_by_time ON input({_ORDER});
CREATE INDEX input_by_original ON input(original) WHERE original != '';
CREATE INDEX input_by_id ON input(id);
CREATE TEMP TABLE times AS SELECT at_s, count(*) AS n FROM input GROUP BY at_s ORDER BY at_s"""
_IN_TIME_ORDER: Final = f"""
SELECT *, id IN (SELECT original FROM input WHERE original != '') FROM input ORDER BY {_ORDER}"""
"""Each transaction, and whether another refers to its id."""
_SPAN: Final = "SELECT (SELECT min(at_s) FROM input), (SELECT max(at_s) FROM input)"
_PEAK: Final = """
WITH seconds AS (
    SELECT CAST(at_s AS INT) AS at_s, sum(n) AS n FROM counts GROUP BY 1
) SELECT max(n), min(at_s) FROM seconds WHERE n >= ? * (SELECT max(n) FROM seconds)"""
_BUSIEST_TIME: Final = """
SELECT max(n) FROM (SELECT sum(n) AS n FROM times GROUP BY CAST((at_s - ?) / ? AS INT))"""
_SIMILAR_IDS: Final = {
    "original: names no id, but differs from one only in leading zeros or case; it is read as a "
    "payment outside the file": """
        SELECT line FROM input WHERE original != '' AND original NOT IN (SELECT id FROM input)
        AND lower(ltrim(original, '0')) IN (SELECT lower(ltrim(id, '0')) FROM input WHERE id != '')
        ORDER BY line""",
    "terminal: differs from another only in leading zeros or case; they are read as two": """
        SELECT max(line) FROM (
            SELECT terminal, min(line) AS line FROM input WHERE terminal != '' AND (
                SELECT count(*) > count(DISTINCT lower(ltrim(terminal, '0')))
                FROM (SELECT DISTINCT terminal FROM input)
            ) GROUP BY terminal
        ) GROUP BY lower(ltrim(terminal, '0')) HAVING count(*) > 1 ORDER BY 1""",
}
_DOUBTS: Final = {
    **_SIMILAR_IDS,
    "repeats the id, terminal, time and amount of another row; both are replayed": """
        SELECT max(line) FROM input
        WHERE id IN (SELECT id FROM input WHERE id > '' GROUP BY id HAVING count(*) > 1)
        GROUP BY id, terminal, at_s, type, amount HAVING count(*) > 1 ORDER BY 1""",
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


def add_to(totals: Totals, service: int, kind: int, amount: int, *, rows: int = 1) -> None:
    """Add a transaction, or the sum of several `rows`, to the total of its service and type."""
    label = f"{Service(service).name} {Type(kind).name}"
    count, total = totals.get(label, (0, 0))
    totals[label] = count + rows, total + amount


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
            insert_rows(database, "input", file)
            database.execute(_INDEX_INPUT)
            scheduler = _Scheduler(database, terminals or usual, stores_steps=script is not None)
            with writing_index(script, _describe(file, database, speed)) as record:
                scheduler.add_all(
                    path, _spread_times(database, file.times.resolution_s, speed), record
                )
            replay = scheduler.finish(file)
            database.execute("COMMIT")
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError, OSError) as problem:
        raise InputError(f"{path}: cannot write temporary files (TMPDIR): {problem}") from problem
    return replay


def _describe(file: ReplayFile, database: apsw.Connection, speed: float) -> RowsHeader:
    """Describe a file that has been read, for the index of its rows."""
    start_s, last_s = database.execute(_SPAN).get
    name = file.path.name.encode(errors="replace").decode()
    end_s = last_s + file.times.resolution_s
    return RowsHeader(name, file.table.summary().format, file.times.kind, start_s, end_s, speed)


def _spread_times(database: apsw.Connection, resolution_s: float, speed: float) -> Iterator[float]:
    """Yield when each transaction is sent, in milliseconds and in time order.

    Those with equal timestamps are spread evenly over their minute or second.
    """
    start_s, _ = database.execute(_SPAN).get
    for at_s, count in database.execute("SELECT at_s, n FROM times ORDER BY rowid"):
        for position in range(count):
            yield 1000 * (at_s - start_s + resolution_s * position / count) / speed


def _to_transaction(row: Sequence[Any]) -> Transaction:
    """Convert a row of `_IN_TIME_ORDER`."""
    line, at_s, service, kind, *rest, _ = row
    return Transaction(line, at_s, Service(service), Type(kind), *rest)


class _Scheduler:
    """Assigns transactions to terminals. A follow-up goes to its original's, to stay in order."""

    def __init__(self, database: apsw.Connection, terminals: int, *, stores_steps: bool) -> None:
        self._database = database
        self._execute = database.execute
        self._stores_steps = stores_steps
        self._numbers = itertools.cycle(range(terminals))
        self._named_terminal = lru_cache(_CACHED_TERMINALS)(self._look_up_terminal)
        self._last: dict[int, tuple[int, float]] = {}
        """The STAN and time of each terminal's latest step."""
        self._unwritten: list[Step] = []
        self._top_ups: dict[tuple[int, int], int] = {}
        """The STAN of the initial top-up, by terminal and service."""
        self._spent: Counter[tuple[int, int]] = Counter()
        self._totals: Totals = {}

    def add_all(
        self, path: Path, times_ms: Iterator[float], record: Callable[[Step, Transaction], object]
    ) -> None:
        """Add the rows of the table `input`. Raises `InputError` if a ledger would refuse."""
        rows = self._execute(_IN_TIME_ORDER)
        while batch_ms := list(itertools.islice(times_ms, _BATCH_ROWS)):
            amounts: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
            for at_ms, row in zip(batch_ms, rows, strict=False):
                line, _, service, kind, amount, name, own_id, _, is_referred_to = row
                try:
                    if kind in FOLLOWS:
                        payment = self._add_follow_up(_to_transaction(row), at_ms)
                        if is_referred_to:
                            self._store_original(own_id, payment)
                    else:
                        terminal = self._terminal(name)
                        stan = self._append(terminal, at_ms, service, kind, amount)
                        if is_referred_to:
                            payment = _Original(terminal, stan, service, kind, amount)
                            self._store_original(own_id, payment)
                except InputError as problem:
                    raise InputError(f"{path}: line {line}: {problem}") from problem
                amounts[service, kind].append(amount)
                if self._stores_steps:
                    record(self._unwritten[-1], _to_transaction(row))
            self._finish_batch(batch_ms, amounts)

    def _finish_batch(
        self, times_ms: Sequence[float], amounts: Mapping[tuple[int, int], Sequence[int]]
    ) -> None:
        """Write the latest steps, and count their rows by second, and by service and type."""
        insert_rows(self._database, "steps", self._unwritten)
        self._unwritten.clear()
        seconds = Counter([each / 1000 // 1 for each in times_ms])
        insert_rows(self._database, "counts", seconds.items())
        for (service, kind), each in amounts.items():
            add_to(self._totals, service, kind, sum(each), rows=len(each))

    def _add_follow_up(self, each: Transaction, at_ms: float) -> _Original:
        """Add a refund, void or the like, and return its updated payment."""
        payment = _apply_follow_up(self._original(each, at_ms), each)
        self._append(
            payment.terminal, at_ms, each.service, each.type, each.amount, original=payment.stan
        )
        self._execute(
            "UPDATE originals SET state = ?, amount = ? WHERE terminal = ? AND stan = ?",
            (payment.state, payment.amount, payment.terminal, payment.stan),
        )
        return payment

    def _store_original(self, name: str, payment: _Original) -> None:
        """Keep a payment under an id that a row refers to. Raises `InputError` if it is taken."""
        try:
            self._execute("INSERT INTO originals VALUES (?,?,?,?,?,?)", (name, *payment))
        except apsw.ConstraintError:
            referrer = "SELECT min(line) FROM input WHERE original = ? AND original != ''"
            line = self._execute(referrer, (name,)).get
            raise InputError(
                f"id: {quote(name)} is not unique, and line {line} refers to it"
            ) from None

    def finish(self, file: ReplayFile) -> Replay:
        """Set each prepaid account's initial top-up to its total spending; return the `Replay`."""
        for (terminal, service), stan in self._top_ups.items():
            update = "UPDATE steps SET amount = ? WHERE terminal = ? AND stan = ?"
            self._execute(update, (self._spent[terminal, service], terminal, stan))
        rows = sum(count for count, _ in self._totals.values())
        peak_rate, peak_at_s = self._execute(_PEAK, (NEAR_PEAK,)).get
        return Replay(
            rows=rows,
            setup=sum(stan for stan, _ in self._last.values()) - rows,
            terminals=len(self._last),
            duration_s=max(at_ms for _, at_ms in self._last.values()) / 1000,
            totals=dict(sorted(self._totals.items())),
            peak_rate=peak_rate,
            peak_at_s=peak_at_s,
            summary=self._summarise(file, rows),
        )

    def _summarise(self, file: ReplayFile, rows: int) -> TrafficSummary:
        """Warn of doubtful rows in a replay file, and return its duration, peak rate and totals."""
        for warning, query in _DOUBTS.items():
            for (line,) in self._execute(query):
                if file.has_number_ids and warning in _SIMILAR_IDS:
                    raise InputError(
                        f"{file.path}: line {line}: an id differs from another only in leading "
                        "zeros or case, and Excel has stored some ids as numbers, which keep no "
                        "leading zeros; format the ids as text, and enter them again"
                    )
                file.table.warn(line, warning)
        start_s, end_s = self._execute(_SPAN).get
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
        return self._named_terminal(name) if name else next(self._numbers)

    def _look_up_terminal(self, name: str) -> int:
        """Return the simulated terminal for an id, and assign the next one to a new id."""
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
        stan = self._append(terminal, at_ms, each.service, kind, each.amount, setup=True)
        return _Original(terminal, stan, each.service, kind, each.amount)

    def _append(
        self,
        terminal: int,
        at_ms: float,
        service: int,
        kind: int,
        amount: int,
        *,
        setup: bool = False,
        original: int = 0,
    ) -> int:
        """Store a request as a terminal's next replay step, and return its STAN.

        The first payment from a prepaid account is preceded by a top-up.
        """
        if service in _PREPAID and kind in PAYS:
            account = terminal, service
            if account not in self._top_ups:
                top_up = top_up_type(Service(service))
                self._top_ups[account] = self._append(
                    terminal, at_ms, service, top_up, 0, setup=True
                )
            self._spent[account] += amount
        last_stan, last_ms = self._last.get(terminal, (0, 0))
        stan = last_stan + 1
        if stan > STAN_MAX:
            raise InputError(f"a terminal can send at most {STAN_MAX:,} transactions")
        if setup:  # while the terminal is idle, so that it does not delay the row
            at_ms = (at_ms + last_ms) / 2
        if self._stores_steps:
            step = Step(
                terminal=terminal,
                stan=stan,
                at_ms=at_ms,
                service=service,
                type=kind,
                amount=amount,
                setup=setup,
                original=original,
            )
            self._unwritten.append(step)
        self._last[terminal] = stan, at_ms
        return stan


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
