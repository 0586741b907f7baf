"""Reads a load tool's log of requests (docs/load-tools.md)."""

import enum
import re
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from deploy.inputs import values
from deploy.inputs.tables.csv_table import Column, CsvTable, Row
from deploy.inputs.tables.header import fold
from deploy.inputs.tables.mapping import TableMapping, format_rule, normalise
from deploy.inputs.tables.vocabulary import AMOUNT, TYPE
from deploy.inputs.values import InputError, quote
from deploy.plurals import count_of
from loadtest.tool_logs import cells
from loadtest.tool_logs.k6 import CONNECTING, K6Requests

_COLUMNS: Final = (
    Column(
        "time", ("timestamp", "start_time", "日時"), required=True, units=("utc",), has_dates=True
    ),
    Column("duration", ("duration_ms", "elapsed"), required=True, units=("ms", "s")),
    cells.ID,
    AMOUNT,
    Column(
        "outcome", required=True, fallbacks=("responseCode", "status", "結果"), has_statuses=True
    ),
    Column("name", ("label",), free_text=True),
    Column("success"),
    TYPE,
)
_JMETER_SIGNS: Final = frozenset({"timeStamp", "elapsed", "responseCode"})
_JMETER_HEADINGS: Final = frozenset(
    map(
        fold,
        (
            *("responseCode", "responseMessage", "threadName", "dataType", "failureMessage"),
            *("bytes", "sentBytes", "grpThreads", "allThreads", "URL", "Filename", "Latency"),
            *("Encoding", "SampleCount", "ErrorCount", "Hostname", "IdleTime", "Connect"),
        ),
    )
)
_NO_IDS: Final = frozenset({"", "null", "undefined"})
"""JMeter and k6 write these words for a variable that is not set."""

_NO_ANSWER: Final = re.compile(r"unknown|error|timeout|timedout|noresponse|nonhttp.*|408|5\d\d")
_MAX_NAMES: Final = 1_000  # a path may contain an id
_COARSE_STEPS_MS: Final = (60_000, 1_000)  # a spreadsheet saves times without their seconds
_SHOWN: Final = 5


class Outcome(enum.IntEnum):
    """What an attempt was told."""

    DECLINED = 0
    UNKNOWN = 1
    APPROVED = 2
    CONNECTING = 3
    """Not an attempt, but k6's wait for a connection before the attempt with the same end."""


class Attempt(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """One row of a log, in Unix time. Attempts sort by their end."""

    ended_ms: float
    outcome: Outcome
    sent_ms: float
    id: str
    amount: int
    answer: str
    log: int
    line: int


class _Table(CsvTable):
    known: frozenset[str] = frozenset()
    """The headings that a tool always writes. They need no rule, as their meaning is known."""

    @property
    def unruled(self) -> list[int]:
        """The positions of the other columns that are not read, and that no rule names."""
        return [at for at in super().unruled if fold(self.headings[at]) not in self.known]


class RequestLog:
    """Streams the attempts of one log, once. The constructor and iteration raise `InputError`.

    `names` is shared by a test's logs, and collects the names of their payments that have no type.
    Afterwards, `without_id` counts the other requests by name.
    """

    def __init__(self, path: Path, mapping: TableMapping, number: int, names: set[str]) -> None:
        self._number, self._names = number, names
        sources = cells.list_whole_sources(path, "delete it")
        named = (*mapping.columns.values(), *mapping.keep, *mapping.skip)
        tags = (tag for tag in named if tag not in ("id", "time", "duration"))
        self._k6 = K6Requests.find(sources, tags, mapping.columns.get("outcome", "outcome"))
        self.table = _Table(path, _COLUMNS, mapping, sources=[self._k6] if self._k6 else sources)
        if self._k6:
            self.table.known = frozenset(map(fold, self.table.headings))
        elif _JMETER_SIGNS.issubset(self.table.headings):
            self.table.known = _JMETER_HEADINGS
        self.times = cells.TimeColumn(self.table, "time")
        self._unit = self._find_unit()
        self.without_id: Counter[str] = Counter()
        self.resolution_ms: int | None = None
        self._unexplained: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Attempt]:
        for row in self.table:
            if row["id"] not in _NO_IDS:
                yield self._parse(row)
            elif row["outcome"] != CONNECTING:
                name = cells.shorten_name(row["name"])
                is_counted = name in self.without_id or len(self.without_id) < _MAX_NAMES
                self.without_id[name if is_counted else ""] += 1
        if self._unexplained:
            raise self._explain_outcomes()

    def _find_unit(self) -> str:
        """Return the unit of a duration that is a bare number; empty if nothing states it."""
        is_ms = self.table.known or self.table.heading("duration").endswith("ms")
        return self.table.units["duration"] or ("ms" if is_ms else "")

    def _parse(self, row: Row) -> Attempt:
        id_ = row.parse("id", cells.parse_id)
        at_ms = row.parse("time", self.times.parse_ms)
        if self.resolution_ms != 0:
            step_ms = next((step for step in _COARSE_STEPS_MS if not at_ms % step), 0)
            self.resolution_ms = min(step_ms, self.resolution_ms or step_ms)
        duration_ms = row.parse("duration", self._parse_duration_ms)
        amount = row.parse("amount", cells.parse_amount)
        self._require_sale(row, id_, amount)
        outcome = _find_outcome(row["outcome"])
        if outcome is None:
            if len(self._unexplained) < _MAX_NAMES:
                self._unexplained[row["outcome"]] += 1
            outcome = Outcome.UNKNOWN
        elif outcome is Outcome.APPROVED and row["success"].lower() == "false":
            self._require_own_outcome(row)
        answer = ""
        if outcome is Outcome.UNKNOWN:
            answer = cells.shorten_name(row["outcome"].partition(":")[0])
        ended_ms = at_ms if self._k6 else at_ms + duration_ms
        sent_ms = at_ms - duration_ms if self._k6 else at_ms
        return Attempt(
            ended_ms, outcome, sent_ms, id_, amount, answer, log=self._number, line=row.line
        )

    def _parse_duration_ms(self, text: str) -> float:
        if self.table.mapping.decimal_mark == "comma":
            text = text.replace(".", "").replace(",", ".")
        if self._unit and text.isascii() and text.replace(".", "", 1).isdigit():
            return float(text) * (1000 if self._unit == "s" else 1)
        duration_ms = values.parse_duration(text, "ms")
        if not text[-1].isalpha():
            if not self._unit:
                raise InputError(f"has no unit; pass {format_rule('unit.duration', 'ms')}, or s")
            duration_ms *= 1000 if self._unit == "s" else 1
        if duration_ms < 0:
            raise InputError(f"is negative: {quote(text)}")
        return duration_ms

    def _require_sale(self, row: Row, id_: str, amount: int) -> None:
        """Refuse a row that is, or may be, anything but a sale."""
        if amount < 0 or (row["type"] and row.parse("type", cells.parse_type) != "SALE"):
            rule = format_rule("skip.type", self._as_written(row, "type") or "refund")
            raise row.error(
                f"is not a sale, and only sales are checked; log each row's type, and pass {rule}"
            )
        if row["type"]:
            return
        # A refund or a status request may carry a sale's id, and only its name shows that.
        self._names.add(_hide_id(cells.shorten_name(row["name"]), id_))
        if len(self._names) > 1 or cells.mentions_refund(row.values):
            names = " and ".join(map(quote, sorted(self._names)))
            raise row.error(
                f"the requests with a payment id ({names}) may include a refund or an inquiry; log "
                f"the id only for sales, or select them with {format_rule('keep.name', 'NAME')}, "
                f"or pass {format_rule('default.type', 'sale')} if all are sales"
            )

    def _require_own_outcome(self, row: Row) -> None:
        if self.table.heading("outcome") != "outcome":
            raise row.error(
                "its status means approved, but its success is false, as when an assertion finds a "
                "decline in the reply; log the outcome itself, or pass "
                f"{format_rule('ignore.column', 'success')}"
            )

    def _as_written(self, row: Row, column: str) -> str:
        at = self.table.found.get(column, len(row.values))
        return "".join(row.values[at : at + 1])

    def _explain_outcomes(self) -> InputError:
        found = self._unexplained.most_common(_SHOWN)
        counts = ", ".join(f"{quote(text)} ({count_of(count, 'row')})" for text, count in found)
        key = f"value.outcome.{found[0][0]}" if found[0][0] else "default.outcome"
        return InputError(
            f"{self.table.path}: say what these outcomes mean: {counts}. Give each a rule "
            f"such as {format_rule(key, 'approved')}, with approved, declined or unknown"
        )


@lru_cache(maxsize=_MAX_NAMES)
def _find_outcome(text: str) -> Outcome | None:
    word = normalise(text)
    if _NO_ANSWER.fullmatch(word):
        return Outcome.UNKNOWN
    if text == CONNECTING:
        return Outcome.CONNECTING
    return {"approved": Outcome.APPROVED, "declined": Outcome.DECLINED}.get(word)


def _hide_id(name: str, id_: str) -> str:
    return "/".join("{id}" if part == id_ else part for part in name.split("/"))
