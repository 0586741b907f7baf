"""The horizon: the business date before which records may have left the ledger (A1, A2).

A key contains its business date. If that date is before the horizon and the key has no record, the
request may be the retry of an archived payment, so it is not executed.
"""

import datetime
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from node.ledger.commands import (
    LATE_REVERSAL_FORMAT,
    Command,
    Outcome,
    Receipt,
    Type,
    newest_format,
)
from node.ledger.retention_policy import ArchiveOrigin, PassReport, Policy
from node.ledger.services import NAMES_ORIGINAL
from node.ledger.tables import LedgerStorage, Table, business_date_of

HORIZON_KEY: Final = "now"
"""Of the only row in table HORIZON."""

DAYS_MIN: Final = 35
"""The shortest retention outside tests. It exceeds the life of authorisations and receipts."""

_DAY_MS: Final = 86_400_000
_LAST_DATE: Final = 99991231


class Calendar(msgspec.Struct, frozen=True, array_like=True):
    """Maps timestamps to business dates: the date `first` begins at `start_ms`.

    The default is the calendar of Japan. Tests compress time with a shorter `day_ms`.
    """

    first: int = 19700101
    start_ms: int = -9 * 3_600_000
    day_ms: Annotated[int, msgspec.Meta(ge=1)] = _DAY_MS

    def date_at(self, stamp_ms: int) -> int:
        """Return the business date at a Unix time, as YYYYMMDD."""
        return add_days(self.first, (stamp_ms - self.start_ms) // self.day_ms)

    def start_of(self, date: int) -> int:
        """Return the Unix time at which a business date begins."""
        return self.start_ms + (_parse(date) - _parse(self.first)).days * self.day_ms

    def horizon_at(self, date: int) -> Horizon:
        """Return a horizon at a business date, or none for 0."""
        return Horizon(date, self.start_of(date) if date else 0)


def add_days(date: int, days: int) -> int:
    """Add days to a date in the form YYYYMMDD. Raises `ValueError`, `OverflowError`."""
    later = _parse(date) + datetime.timedelta(days)
    return later.year * 10_000 + later.month * 100 + later.day


def round_up_to_date(number: int) -> int:
    """Return the first date from YYYYMMDD on. A tombstone's key can have any eight digits."""
    for each in range(number, _LAST_DATE):
        with suppress(ValueError):
            return add_days(each, 0)
    return _LAST_DATE


def date_after(dates: Iterable[int]) -> int:
    """Return the first date after all of `dates`, or 0 if there are none."""
    last = max(dates, default=None)
    return 0 if last is None else round_up_to_date(last + 1)


def _parse(date: int) -> datetime.date:
    """Convert YYYYMMDD to a date. Raises `ValueError`, `OverflowError`."""
    return datetime.date(date // 10_000, date // 100 % 100, date % 100)


class Horizon(msgspec.Struct, frozen=True, array_like=True):
    """Table HORIZON. `date` began at `start_ms`, and is 0 until it is first raised.

    `seen` lists the dates on which the archiver reported, in ascending order. `removed` counts the
    records that have been deleted. The other fields are stored only with a `policy`. Once the
    `archive` is adopted, no deleted record has or names a key from `deleted_before` on.
    """

    date: int = 0
    start_ms: int = 0
    seen: tuple[int, ...] = ()
    removed: int = 0
    policy: Policy | None = None
    archive: ArchiveOrigin | None = None
    deleted_before: int = 0
    report: PassReport = PassReport()

    def encode(self) -> bytes:
        """Encode the row. Without a policy, it is the same as in log format 8."""
        fields = self if self.policy else (self.date, self.start_ms, self.seen, self.removed)
        return msgspec.msgpack.encode(fields)

    def covers(self, key: str) -> bool:
        """Whether a record with this key may have been deleted. Control keys never are."""
        return bool(self.date) and business_date_of(key) < self.date and key.count(".") == 3

    def highest_for(self, days: int) -> int:
        """Return the highest horizon that keeps the current date and `days` earlier ones, or 0.

        Only dates that were seen count, so a clock that jumps by a year gains one date. The dates
        before the first one seen are taken from the calendar.
        """
        if len(self.seen) > days:
            return self.seen[-1 - days]
        return add_days(self.seen[0], len(self.seen) - 1 - days) if self.seen else 0

    @property
    def retained_dates(self) -> int:
        """The dates since the horizon, counted as by `highest_for`; 0 without a horizon."""
        if not self.date or not self.seen:
            return 0
        return len(self.seen) + max((_parse(self.seen[0]) - _parse(self.date)).days, 0)

    def advance(self, days: int, wanted: int, calendar: Calendar, stamp_ms: int) -> Horizon:
        """Note the current date, and raise the horizon towards `wanted` as far as `days` allows."""
        today = calendar.date_at(stamp_ms)
        seen = (*(date for date in self.seen if date < today), today)
        noted = msgspec.structs.replace(self, seen=seen)
        date = min(wanted, noted.highest_for(days))
        if date <= self.date:
            return noted
        seen = tuple(each for each in seen if each >= date)
        return msgspec.structs.replace(self, date=date, start_ms=calendar.start_of(date), seen=seen)

    def repair(self, days: int, calendar: Calendar, stamp_ms: int) -> Horizon:
        """Lower a horizon that a wrong clock has put in the future, as far as A2 allows."""
        today = calendar.date_at(stamp_ms)
        if self.date <= today or self.archive is None:
            return self
        date = min(self.date, max(self.deleted_before, add_days(today, -days)))
        return msgspec.structs.replace(self, date=date, start_ms=calendar.start_of(date))


decode_horizon = msgspec.msgpack.Decoder(Horizon).decode

_NO_HORIZON: Final = Horizon()


def read_horizon(storage: LedgerStorage) -> Horizon:
    """Return the ledger's horizon.

    A reader that runs beside the writer must look for its records first. The horizon that it then
    reads covers every record that had been deleted.
    """
    row = storage.get(Table.HORIZON, (HORIZON_KEY,)).get(HORIZON_KEY)
    return _NO_HORIZON if row is None else decode_horizon(row)


def needs_archive(
    horizon: Horizon, command: Command, has_original: bool, log_format: int = newest_format()
) -> bool:
    """Whether a command that has no record may repeat or refer to a deleted one (A2)."""
    if not horizon.date or command.type > Type.CLOSE:  # the server's own commands repeat nothing
        return False
    if has_original and log_format >= LATE_REVERSAL_FORMAT and _is_same_day_reversal(command):
        return False  # an earlier attempt would not be deleted before the payment (A4)
    return horizon.covers(command.key) or (
        not has_original and command.type in NAMES_ORIGINAL and horizon.covers(command.original_key)
    )


def _is_same_day_reversal(command: Command) -> bool:
    """Whether a command is a reversal with its payment's terminal and business date.

    Other follow-ups can take the current date. Under an old one, a refund could take the key of a
    deleted sale.
    """
    prefix = f"{command.terminal}.{command.business_date:08d}."
    return command.type == Type.REVERSAL and command.original_key.startswith(prefix)


def archived_receipt(horizon: Horizon, command: Command) -> Receipt:
    """Build the answer to a command that `needs_archive`. `balance_minor` holds the horizon.

    It is a receipt so that no later check can replace it with a refusal, which would deny a charge.
    """
    outcome = int(Outcome.ARCHIVED)
    return Receipt(
        key=command.key,
        fingerprint=command.fingerprint,
        outcome=outcome,
        response_code="",
        rrn="",
        approval_code="",
        state=0,
        balance_minor=horizon.date,
        settled_at_ms=0,
        index=0,
        reason="",
    )
