"""Parses the rows of a replay file (docs/traffic.md)."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from deploy.inputs import values
from deploy.inputs.csv_table import Column, CsvTable, Row
from deploy.inputs.values import InputError
from loadtest.client.request import TYPE_NAMES, Type
from loadtest.client.services import Service
from loadtest.load.times import TIME_COLUMNS, TimeReader
from node.ledger.services import PAIRS
from node.ledger.validation import holds_card_number

MAX_AMOUNT: Final = 99_999_999

AMOUNT: Final = Column("amount", ("amount_minor", "金額", "取引金額", "売上金額"), required=True)
_COLUMNS: Final = (
    *TIME_COLUMNS,
    AMOUNT,
    Column("service", ("サービス", "決済種別", "決済手段")),
    Column("type", ("transaction_type", "種別", "取引種別", "取引区分")),
    Column("terminal", ("terminal_id", "端末", "端末ID", "端末番号")),
    Column("id", ("transaction_id", "取引ID", "取引番号")),
    Column("original", ("original_id", "元取引ID", "元取引番号")),
)
_MAY_HOLD_CARDS: Final = re.compile(
    r"card|token|memo|note|(?<![a-z])pan(?![a-z])|カード|会員番号|トークン|メモ|備考", re.I
)
_CREDITS: Final = frozenset({Type.REFUND, Type.VOID, Type.CANCEL, Type.REVERSAL})
_SYNONYMS: Final = {"authorize": "authorise", "authorization": "authorise", "返金": "refund"}
_UUID_OR_HASH: Final = re.compile(r"[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}|[\da-f]{64}", re.I)


class Transaction(NamedTuple):
    """A row of a replay file. `original` is the `id` of the row that a follow-up refers to."""

    line: int
    at_s: float
    service: Service
    type: Type
    amount: int
    terminal: str
    id: str
    original: str


class ReplayFile:
    """Streams a file's transactions. The constructor and iteration raise `InputError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ignored = CsvTable(path, _COLUMNS).ignored
        self._screened = [
            each
            for each in self.ignored
            if _MAY_HOLD_CARDS.search(unicodedata.normalize("NFKC", each))
        ]
        self.table = CsvTable(path, (*_COLUMNS, *map(Column, self._screened)))
        self.times = TimeReader(self.table)

    def __iter__(self) -> Iterator[Transaction]:
        row = None
        for row in self.table:
            # Ids are exempt, as one in ten long numbers passes the Luhn check.
            for column in (*self._screened, "amount", "service", "type"):
                if holds_card_number(row[column]) and not _UUID_OR_HASH.fullmatch(row[column]):
                    raise row.error(f"{column}: holds a card number; remove it from the file")
            yield self._parse(row)
        if row is None:
            raise InputError(f"{self.path}: has no rows below its header")

    def _parse(self, row: Row) -> Transaction:
        named = "service" in self.table.found
        service = row.parse("service", _parse_service) if named else Service.CREDIT
        amount = row.parse("amount", _parse_signed_amount)
        kind = row.parse("type", lambda text: parse_type(text, service, negative=amount < 0))
        if kind is Type.ADVICE:
            raise row.error("type: a card write advice cannot be replayed")
        if kind is Type.BALANCE:
            amount = 0
        elif not 0 < (abs(amount) if kind in _CREDITS else amount) <= MAX_AMOUNT:
            raise row.error(f"amount: expected 1 to {MAX_AMOUNT:,}, not {amount:,}")
        ids = (row.parse(column, _parse_id) for column in ("terminal", "id", "original"))
        return Transaction(row.line, self.times.read(row), service, kind, abs(amount), *ids)


def describe_ignored(headings: list[str]) -> str:
    """Names the columns that have no effect: one may hold the service under an unknown heading."""
    return f"ignored columns: {', '.join(map(repr, headings))}"


@lru_cache(maxsize=256)
def parse_type(text: str, service: Service, *, negative: bool = False) -> Type:
    """Parse one of a service's transaction types. Empty means a purchase, or its `negative`."""
    text = unicodedata.normalize("NFKC", text)
    allowed = [each for each in Type if (service, each) in PAIRS]
    if not text:
        defaults = (Type.REFUND, Type.CANCEL) if negative else (Type.SALE, Type.REDEEM)
        return next(each for each in defaults if each in allowed)
    for kind in allowed:
        if text.lower() in TYPE_NAMES[kind]:
            return kind
    return values.parse_enum(_SYNONYMS.get(text.lower(), text), allowed)


@lru_cache(maxsize=256)
def _parse_service(text: str) -> Service:
    return Service[values.parse_service(text).name]


def _parse_id(text: str) -> str:
    if re.fullmatch(r"\d(\.\d+)?E\+\d\d", text):
        raise InputError(f"Excel has rounded this id to {text}; import the column as text")
    return values.clean(text)


def _parse_signed_amount(text: str) -> int:
    """Excel also writes `500.00`, and negative amounts as `-¥500`, `▲500` or `(500)`."""
    text = re.sub(r"\.00?(?=\)?$)", "", text)
    if negative := re.fullmatch(r"[-▲△](.+)|\((.+)\)", values.clean(text)):
        return -abs(values.parse_amount(negative[1] or negative[2]))
    return values.parse_amount(text)
