"""What the log and the export have in common: ids, types, times and a last line that may be cut."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from pathlib import Path
from typing import Final

from deploy.inputs import files, spreadsheet, values
from deploy.inputs.tables.csv_table import Column, CsvTable
from deploy.inputs.tables.records import CsvSource, Source
from deploy.inputs.tables.sources import list_sources, split_sheet
from deploy.inputs.tables.unruled_parts import UnruledPartsError
from deploy.inputs.tables.vocabulary import find_type
from deploy.inputs.values import InputError, UnknownValueError, quote
from kessai_wire.values import JST
from loadtest.evidence import bundle
from loadtest.evidence.logged import SourceFile

ID: Final = Column(
    "id",
    required=True,
    fallbacks=("transaction_id", "取引ID", "取引番号"),
    aliases=("payment_id", "決済ID"),
    free_text=True,
)

_HOST_OR_QUERY: Final = re.compile(r"\w+://[^/]*|\?.*|;\w+=.*")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")

_YEARS: Final = range(2001, 2066)
_UNIX_TIME: Final = re.compile(r"[12]\d{9}((?:\d{3}){0,3})(\.\d+)?", re.ASCII)
"""In those years, its length tells seconds from milli-, micro- and nanoseconds."""


def parse_id(text: str) -> str:
    """Return an id as it is written. Raises `InputError` if a spreadsheet has changed it."""
    if spreadsheet.looks_changed(text):
        raise InputError(
            f"a spreadsheet has turned it into the number or date {quote(text)}; use the file as "
            "it was first written"
        )
    if _CONTROL.search(text):
        raise InputError(f"has a control character: {quote(text)}")
    return str(text)


@lru_cache(maxsize=1024)
def shorten_name(name: str) -> str:
    """Return a request's name without a URL's host and query, which may hold a secret."""
    return _CONTROL.sub(" ", _HOST_OR_QUERY.sub("", name))


def mentions_refund(texts: Iterable[str]) -> bool:
    """Whether any of a row's cells has a word for a refund."""
    text = " ".join(texts).lower()
    return "refund" in text or "返金" in text or "返品" in text


def parse_type(text: str) -> str:
    """Return a transaction's type, such as "SALE"."""
    if kind := find_type(text):
        return kind
    raise UnknownValueError(f"expected a type such as sale or refund, not {quote(text)}", text)


def parse_amount(text: str) -> int:
    """Parse an amount in minor units."""
    try:
        return values.parse_signed_amount(text)
    except InputError as problem:
        if re.fullmatch(r"-?\d+\.\d\d?", text):
            raise InputError(f"{problem}; for cents, pass --map unit.amount=100") from problem
        raise


class TimeColumn:
    """Reads one column of times. `has_zones` stays true while no zone had to be assumed."""

    def __init__(self, table: CsvTable, name: str) -> None:
        self._table, self._name = table, name
        self._zone: tzinfo | None = table.zone or (UTC if table.units.get(name) == "utc" else None)
        self.has_zones = True

    def parse_ms(self, text: str) -> float:
        """Return a Unix time, or a date and time, in Unix milliseconds. Raises `InputError`."""
        if unix := _UNIX_TIME.fullmatch(text):
            return float(text) * 1000.0 / 10.0 ** len(unix[1])
        moment = self._parse_moment(self._table.complete_time(self._name, text))
        if moment.year not in _YEARS:
            raise InputError(f"cannot be the time of a test: {quote(text)}")
        if moment.tzinfo is None:
            self.has_zones = self._zone is not None and self.has_zones
            moment = moment.replace(tzinfo=self._zone or JST)
        return 1000.0 * moment.timestamp()

    def _parse_moment(self, text: str) -> datetime:
        if ":" in text:
            with suppress(ValueError):
                return datetime.fromisoformat(text)
        day, rest = values.split_date(text)
        if day is None or not rest:
            hint = "; a spreadsheet may have rounded it" if "E+" in text else ""
            raise InputError(
                f"expected a Unix time, or a date and time such as 2027-01-10 12:00:05.250+09:00, "
                f"not {quote(text)}{hint}"
            )
        moment = values.parse_clock(rest, dated=True, offset=True, zone=self._zone or JST).on(day)
        is_assumed = self._zone is None and not re.search(r"(z|utc|jst|[+-][\d:]+)$", rest)
        return moment.replace(tzinfo=None) if is_assumed else moment


def list_whole_sources(path: Path, remedy: str) -> Sequence[Source]:
    """Return the ways to read a table. Raises `InputError` if its last line has no line end.

    Every tool ends its lines. A file that was cut off could pass, although its lost part had a
    duplicate charge.
    """
    with files.naming(path):
        sources = list_sources(path)
        first = next(iter(sources), None)
        if isinstance(first, CsvSource) and (line := first.find_unended_line()):
            advice = f"if it is whole, add a line end, and otherwise {remedy}"
            raise InputError(f"line {line}: may be cut off; {advice}")
    return sources


def describe_file(table: CsvTable) -> SourceFile:
    """Identify a table that has been read."""
    digest = bundle.digest(split_sheet(table.path)[0])
    return SourceFile(str(table.path), digest, table.summary().rows)


def list_warnings(table: CsvTable) -> list[str]:
    """Return the doubts about a table that has been read, and the rows that rules left out."""
    if hiding := table.list_hiding_warnings():  # a missing row would look like a lost payment
        raise InputError(f"{table.path}: {hiding[0]}")
    summary = table.summary()
    return [f"{table.path}: {text}" for text in (*summary.describe_left_out(), *summary.warnings)]


@contextmanager
def advising(option: str) -> Iterator[None]:
    """Make each rule that an error advises name the option of its table."""
    try:
        yield
    except UnruledPartsError as problem:
        raise InputError(
            f"{str(problem).partition('. Draft the rules')[0]}. If a value of a column means "
            f"that its row does not count, pass --map {option}:skip.HEADING=TEXT, and otherwise "
            f"--map {option}:ignore.column=HEADING"
        ) from problem
    except InputError as problem:
        raise InputError(re.sub(r"--map (?='|\S+=)", f"--map {option}:", str(problem))) from problem
