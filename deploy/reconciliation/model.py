"""The rows that a reconciliation compares, and the parts of its result."""

import enum
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from kessai_wire.values import JST

APPROVED: Final = "00"
PAYMENT_TYPES: Final = frozenset({"AUTHORISE", "SALE"})
UNDOING_TYPES: Final = frozenset({"VOID", "REVERSAL"})
CREDIT_TYPES: Final = UNDOING_TYPES | {"REFUND"}
MESSAGE_TYPES: Final = PAYMENT_TYPES | CREDIT_TYPES | {"CAPTURE"}
CUT_OFF_MARGIN_MS: Final = 2000
_LATEST_MS: Final = 253_402_214_400_000
"""The last day that `datetime` has. A file may use it, or the first, for an unknown time."""


class Category(enum.StrEnum):
    """Why a payment, or a part of the file, is listed."""

    CHARGED_WITHOUT_SALE = "charged_without_sale"
    ONLY_ACQUIRER = "only_acquirer"
    ONLY_LEDGER = "only_ledger"
    NEVER_SENT = "never_sent"
    AMOUNT_DIFFERS = "amount_differs"
    MERCHANT_DIFFERS = "merchant_differs"
    DUPLICATE = "duplicate"
    UNCLEAR_RRN = "unclear_rrn"
    UNCLEAR_TIME = "unclear_time"
    MAY_BE_ARCHIVED = "may_be_archived"
    HELD = "held"
    DISMISSED = "dismissed"
    CHARGEBACK = "chargeback"
    UNREADABLE_ROW = "unreadable_row"
    UNREAD_PART = "unread_part"
    TOTAL_DIFFERS = "total_differs"
    CELL_DIFFERS = "cell_differs"
    NOT_DELIVERED = "not_delivered"
    FEE_OR_PAYOUT = "fee_or_payout"
    AT_CUT_OFF = "at_cut_off"

    @property
    def is_difference(self) -> bool:
        """Whether a finding of this category prevents agreement."""
        return self not in (Category.NOT_DELIVERED, Category.FEE_OR_PAYOUT, Category.AT_CUT_OFF)

    @property
    def noun(self) -> str:
        """What one finding of this category stands for."""
        return _NOUNS.get(self, "payment")


_NOUNS: Final = {
    Category.CHARGEBACK: "row",
    Category.UNREADABLE_ROW: "row",
    Category.UNREAD_PART: "part",
    Category.TOTAL_DIFFERS: "total",
    Category.CELL_DIFFERS: "row",
    Category.FEE_OR_PAYOUT: "row",
}


@dataclass(frozen=True, slots=True)
class Period:
    """The ledger records that a file should have: those of these business dates and this time.

    Dates are YYYYMMDD, and none means all. Times are Unix milliseconds. With `merchants`, the file
    has only their records. A record within `margin_ms` of a time may be on either side of it.
    """

    business_dates: tuple[int, ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None
    merchants: tuple[str, ...] = ()
    margin_ms: int = CUT_OFF_MARGIN_MS

    @property
    def first_date(self) -> int:
        """The first of the business dates, or else the date in Japan at the start."""
        return min(self.business_dates, default=date_in_japan(self.since_ms or 0))

    def overlaps(self, first_date: int, last_date: int, first_ms: int, last_ms: int) -> bool:
        """Whether the period has a part of this range of business dates, and of this time."""
        dates = self.business_dates
        return (
            (self.since_ms is None or last_ms >= self.since_ms)
            and (self.until_ms is None or first_ms < self.until_ms)
            and (
                not dates
                or first_date in dates
                or any(first_date <= each <= last_date for each in dates)
            )
        )

    def starts_after(self, business_date: int, at_ms: int) -> bool:
        """Whether a record is older than the period."""
        return business_date < self.first_date if self.since_ms is None else at_ms < self.since_ms

    def is_late(self, business_date: int, at_ms: int) -> bool:
        """Whether a record of an earlier business date was settled on a day of the period."""
        if not self.business_dates or business_date in self.business_dates:
            return False
        day = date_in_japan(at_ms)
        return business_date < day and self.overlaps(day, day, at_ms, at_ms)


def date_in_japan(at_ms: int) -> int:
    """Return the calendar date of a Unix time as the number YYYYMMDD."""
    moment = datetime.fromtimestamp(min(max(at_ms, 0), _LATEST_MS) / 1000, JST)
    return 10_000 * moment.year + 100 * moment.month + moment.day


class FileRow(NamedTuple):
    """A message in the acquirer's file. `business_date` is 0 if the file has no such column.

    It was processed in the `resolution_ms` that start at `processed_ms`. An `is_conditional`
    approval has the `code` 00, because it has charged the customer.
    """

    line: int
    rrn: str
    type: str
    amount: int
    code: str
    merchant: str
    terminal: str
    business_date: int
    processed_ms: int | None
    resolution_ms: int = 1
    is_conditional: bool = False


class PreviousRow(FileRow):
    """A message in the file before the one that is compared."""

    __slots__ = ()


class LedgerRow(NamedTuple):
    """A ledger record, or with an empty `code` a message that the acquirer has not accepted.

    `is_covered` says that it belongs to the period of the file. `held_code` is the code of a
    message's rejection. `is_expired` marks an authorisation whose hold Kessai may have released.
    `is_unsent` marks a record that the ledger approved without an acquirer.
    """

    rrn: str
    type: str
    amount: int
    code: str
    merchant: str
    terminal: str
    business_date: int
    key: str
    is_covered: bool
    held_code: str = ""
    is_expired: bool = False
    at_ms: int = 0
    is_unsent: bool = False
    is_dismissed: bool = False


class LeftOut(msgspec.Struct, frozen=True):
    """The rows that rules of `--map` leave out, and those of them that may have moved money."""

    rows: int = 0
    approved_rows: int = 0
    approved_minor: int = 0


class Finding(msgspec.Struct, frozen=True, gc=False):
    """A listed payment or part of the file. The amounts are what each side's rows charge in all.

    `rrn` is the payment's. Unless `is_rrn_exact`, it is the number that a spreadsheet made of it.
    `line` is the payment's first line in the file, or 0.
    """

    category: Category
    rrn: str = ""
    is_rrn_exact: bool = True
    acquirer_minor: int = 0
    ledger_minor: int = 0
    merchant: str = ""
    terminal: str = ""
    business_date: int = 0
    key: str = ""
    line: int = 0
    detail: str = ""
