"""A merchant's transactions: their effect on the totals, filtering and paging. No I/O."""

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

import msgspec

from deploy.inputs.values import InputError, parse_amount
from node.ledger.commands import Service, State, Type
from node.ledger.tables import Record, TerminalTotals, terminal_of

PAGE_SIZE: Final = 200

_NEGATIVE: Final = frozenset({Type.VOID, Type.REFUND, Type.REVERSAL, Type.CANCEL, Type.ADVICE})

# Plain integers, because looking up an enum member is slow.
_ADVICE: Final = int(Type.ADVICE)
_CLOSE: Final = int(Type.CLOSE)
_NOT_DONE: Final = int(State.NOT_DONE)
_UNKNOWN: Final = int(State.UNKNOWN)
_POINT: Final = int(Service.POINT)


class Transaction(msgspec.Struct, frozen=True, gc=False):
    """A ledger record, its effect on a terminal's totals, and whether a close has included it.

    `net_minor` is 0 for a decline or authorisation, and negative for a refund.
    """

    record: Record
    terminal: str
    net_minor: int = 0
    closed: bool = False


def to_transactions(
    records: Iterable[Record], totals: Mapping[str, TerminalTotals]
) -> Iterator[Transaction]:
    """Convert a merchant's ledger records of one day to transactions, each with its terminal.

    `totals` holds the terminals' open totals.
    Any merchant's terminal can report a failed card write, which the ledger undoes at the
    original's terminal. If only one of the pair is among `records`, it counts as 0.
    """

    def booked(record: Record, key: str) -> Transaction:
        """Build a `Transaction` from a stored payment, with its signed effect on sales totals."""
        terminal = terminal_of(key)
        if not record.close_number:
            return Transaction(record, terminal)
        net_minor = -record.amount_minor if record.type in _NEGATIVE else record.amount_minor
        closed = record.close_number < totals[terminal][record.service].close_number
        return Transaction(record, terminal, net_minor, closed)

    def unpaired(record: Record, amount_minor: int) -> Transaction:
        """Build a `Transaction` that is shown with the given amount but not counted in totals.

        This is for a record whose counterpart is missing.
        """
        record = msgspec.structs.replace(record, amount_minor=amount_minor, close_number=0)
        return booked(record, record.receipt.key)

    undone, advices = {}, {}
    for record in records:
        if record.state == _NOT_DONE:
            undone[record.receipt.key] = record
        elif record.type == _ADVICE and record.close_number:
            advices[record.original_key] = record
        else:
            yield booked(record, record.receipt.key)
    for key, original in undone.items():
        if advice := advices.pop(key, None):
            yield from (booked(original, key), booked(advice, key))
        else:
            yield unpaired(original, original.amount_minor)
    for advice in advices.values():
        yield unpaired(advice, 0)  # the amount may be another merchant's


@dataclass(slots=True)
class Total:
    """The sums of the transactions that moved value."""

    count: int = 0
    gross_minor: int = 0
    net_minor: int = 0
    closed_minor: int = 0

    def add(self, net_minor: int, closed: bool) -> None:
        """Add one transaction's amount to this sales total."""
        self.count += 1
        self.gross_minor += net_minor if net_minor > 0 else 0
        self.net_minor += net_minor
        self.closed_minor += net_minor if closed else 0


@dataclass(frozen=True)
class Filter:
    """Search criteria; an empty one matches all. `text` is an amount, reference, approval code or
    transaction key."""

    terminal: str = ""
    service: int = 0
    state: int = 0
    text: str = ""

    @cached_property
    def _amount_minor(self) -> int | None:
        """The search text as an amount in minor units; None if it is not one."""
        digits = self.text.strip("()").lstrip("-").removesuffix("pt")  # as the site shows it
        with suppress(InputError):
            return abs(parse_amount(digits))
        return None

    def matches(self, transaction: Transaction) -> bool:
        """Whether a transaction passes the filter. A terminal's daily close never does."""
        record, receipt = transaction.record, transaction.record.receipt
        return (
            record.type != _CLOSE
            and self.terminal in ("", transaction.terminal)
            and self.service in (0, record.service)
            and self.state in (0, record.state)
            and (
                self.text in ("", receipt.key, receipt.approval_code)
                or self.text.upper() == receipt.rrn
                or self._amount_minor == record.amount_minor
            )
        )


@dataclass
class Summary:
    """A day's totals, and one page of its matching transactions, the newest first.

    Points are not yen, so they appear only in `by_service`.
    """

    total: Total = field(default_factory=Total)
    by_service: dict[int, Total] = field(default_factory=lambda: defaultdict(Total))
    by_terminal: dict[str, Total] = field(default_factory=lambda: defaultdict(Total))
    closes: list[Transaction] = field(default_factory=list)
    unconfirmed: int = 0
    matches: int = 0
    page: list[Transaction] = field(default_factory=list)
    has_more: bool = False

    def add(self, transaction: Transaction) -> None:
        """Add a transaction to the day's sales totals, or note a terminal's end-of-day close."""
        record, terminal = transaction.record, self.by_terminal[transaction.terminal]
        self.unconfirmed += record.state == _UNKNOWN
        if record.type == _CLOSE:
            self.closes.append(transaction)
        elif net_minor := transaction.net_minor:
            self.by_service[record.service].add(net_minor, transaction.closed)
            if record.service != _POINT:
                self.total.add(net_minor, transaction.closed)
                terminal.add(net_minor, transaction.closed)


def summarise(transactions: Iterable[Transaction], wanted: Filter, before: str = "") -> Summary:
    """Total a day's sales in one pass, keeping only one page of transactions in memory.

    The page starts below the reference `before`. References are unique and never change, so new
    sales cannot shift a transaction onto another page.
    """
    summary = Summary()

    def candidates() -> Iterator[Transaction]:
        """Add each transaction to the totals; yield those matching the filter and page cursor."""
        for each in transactions:
            summary.add(each)
            if wanted.matches(each):
                summary.matches += 1
                if not before or each.record.receipt.rrn < before:
                    yield each

    newest = heapq.nlargest(PAGE_SIZE + 1, candidates(), key=lambda each: each.record.receipt.rrn)
    summary.page, summary.has_more = newest[:PAGE_SIZE], len(newest) > PAGE_SIZE
    return summary
