"""The evidence from a user's own system, and its one rule.

Each payment's net charge must equal what its terminal told the customer: the amount if it was
approved, and otherwise nothing. Payments are compared one by one, so errors cannot cancel out.
"""

from __future__ import annotations

import string
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final, Literal

import msgspec

from loadtest.client.history import History, Result

SYSTEM: Final = "system.json"
LISTING: Final = "listing.json"
CHARGES: Final = "charges.ndjson"

PREFIX_LENGTH: Final = 5
_DIGITS: Final = string.digits + string.ascii_uppercase
_SHOWN_BOOKINGS: Final = 5
_SHOWN_PAYMENTS: Final = 100

Booking = tuple[str, int]
"""A payment's id, and an amount that is negative for a reversal."""


class SystemFile(msgspec.Struct, frozen=True, kw_only=True):
    """What a user's file declares. Its text and commands are left out: they may hold passwords."""

    name: str
    path: str
    sha256: str
    on_unknown: Literal["retry", "reverse", "give up"]
    timeout_s: float
    settle_s: float
    recover_s: float
    can_list: bool
    connection: Literal["pool", "terminal"] = "pool"
    retries: int = 0

    @property
    def sends_again(self) -> bool:
        """Whether its terminals can send a sale twice, and so rely on idempotency."""
        return self.on_unknown == "retry" or self.retries > 0


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """How a run's charges were listed, or the `problem` that prevented it."""

    problem: str = ""
    bookings: int = 0

    lists: int = 0
    """How many lists were read. The last two agreed."""

    after_s: float = 0.0
    """From the end of `since` until the last list was requested."""

    since: Literal["load", "repair"] = "load"

    repair_failed: bool = False

    repeated: tuple[str, ...] = ()
    """The payments from just before a fault that were sent again after the first list."""


NOT_LISTED: Final = Listing(problem="the charges were not listed")


@dataclass(frozen=True, slots=True)
class Charges:
    """The bookings that a user's own system listed for one run."""

    listing: Listing
    bookings: Sequence[Booking] = ()


@dataclass(frozen=True, slots=True)
class Balance:
    """What a terminal told its customer about one payment, and what the system booked."""

    id: str
    told: str
    due: int
    booked: Sequence[int]

    @property
    def excess(self) -> int:
        """By how much the net charge is too high; negative if it is too low."""
        return sum(self.booked) - self.due

    def __str__(self) -> str:
        amounts = [str(amount) for amount in sorted(self.booked, reverse=True)]
        booked = ", ".join(amounts[:_SHOWN_BOOKINGS]) or "nothing"
        if len(amounts) > _SHOWN_BOOKINGS:
            booked += f" and {len(amounts) - _SHOWN_BOOKINGS} more"
        return f"{self.id}: {self.told}, so {self.due} is due; the system booked {booked}"


def payment_id(key: str) -> str:
    """Shorten a sale's idempotency key to twelve characters: the run, the terminal and the STAN."""
    terminal, _, stan, _ = key.split(".")
    prefix = terminal[1 : 1 + PREFIX_LENGTH]
    return prefix + _base36(terminal_number(terminal), 3) + _base36(int(stan), 4)


def terminal_number(terminal: str) -> int:
    """Return the number that ends a generated terminal's id."""
    return int(terminal[-4:])


def _base36(number: int, width: int) -> str:
    """Write a number with `width` digits and capitals."""
    digits = ""
    for _ in range(width):
        number, digit = divmod(number, 36)
        digits = _DIGITS[digit] + digits
    return digits


def list_balances(history: History, bookings: Iterable[Booking]) -> Iterator[Balance]:
    """Yield a balance for every id that a terminal sent or the system listed."""
    scratch = history.scratch
    for sales, listed in zip(
        scratch.partition(_list_sales(history), tuple[str, int, Result], itemgetter(0)),
        scratch.partition(bookings, Booking, itemgetter(0)),
        strict=True,
    ):
        amounts: defaultdict[str, list[int]] = defaultdict(list)
        for id_, amount in listed:
            amounts[id_].append(amount)
        for id_, amount, result in sales:
            booked = amounts.pop(id_, [])
            if result is Result.OK:
                yield Balance(id_, "approved", amount, booked)
            elif result is Result.UNKNOWN:
                # Charged once or not at all are both right. Its unknown outcome fails the run.
                yield Balance(id_, "unknown", amount if sum(booked) > 0 else 0, booked)
            else:
                yield Balance(id_, "not approved", 0, booked)
        for id_, booked in amounts.items():
            yield Balance(id_, "never sent", 0, booked)


def _list_sales(history: History) -> Iterator[tuple[str, int, Result]]:
    """Yield the id, amount and outcome of each sale. A deliberate repeat is no new sale."""
    # A terminal that reverses has told its customer "not approved", whatever the system replies.
    with_declined_reversal = {
        line.ask.removesuffix("/reversal")
        for line in history.heard
        if line.result is Result.REFUSED and line.ask.endswith("/reversal")
    }
    for intent, last in history.customer_calls():
        result = last.result if last else Result.UNKNOWN
        if intent.ask in with_declined_reversal:
            result = Result.REFUSED
        if not intent.again:
            yield payment_id(intent.key), intent.request.amount_minor, result


class WrongBalances:
    """Counts wrong balances, and keeps the first by id, so that memory stays bounded."""

    def __init__(self) -> None:
        self.count = 0
        self._first: list[str] = []

    def add(self, balance: Balance) -> None:
        """Count one payment."""
        self.count += 1
        self._first.append(str(balance))
        if len(self._first) >= 2 * _SHOWN_PAYMENTS:
            self._first = list(self.problems)

    @property
    def problems(self) -> tuple[str, ...]:
        """A description of each of the first payments."""
        return tuple(sorted(self._first)[:_SHOWN_PAYMENTS])
