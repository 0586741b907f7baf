"""Puts every row of a daily file and every card record of its period in one category. No I/O."""

import enum
from collections.abc import Sequence

import msgspec

from deploy.reconciliation.model import APPROVED, Category, FileRow, LedgerRow


class Unlisted(enum.StrEnum):
    """Why a row or record is part of no finding."""

    MATCHED = "matched"
    OUTSIDE_PERIOD = "outside_period"
    CANCELLED = "cancelled"
    DECLINED = "declined"
    FILTERED = "filtered"
    OTHER_ACQUIRER = "other_acquirer"
    OTHER_MERCHANT = "other_merchant"
    NO_ACQUIRER = "no_acquirer"
    PREVIOUS_FILE = "previous_file"
    OMITTED = "omitted"


class Tally(msgspec.Struct):
    """Rows of the file and records of the ledger, with the sums of their amounts without a sign."""

    file_rows: int = 0
    file_minor: int = 0
    ledger_records: int = 0
    ledger_minor: int = 0

    def add_row(self, amount: int) -> None:
        """Count a row of the file."""
        self.file_rows += 1
        self.file_minor += amount

    def add_record(self, amount: int) -> None:
        """Count a record of the ledger."""
        self.ledger_records += 1
        self.ledger_minor += amount

    def add(self, other: Tally) -> None:
        """Count everything that another tally has."""
        self.file_rows += other.file_rows
        self.file_minor += other.file_minor
        self.ledger_records += other.ledger_records
        self.ledger_minor += other.ledger_minor


class UnbalancedError(RuntimeError):
    """A comparison has lost a row or counted it twice, so it has no result. This is a bug."""


class Accounts(msgspec.Struct):
    """`read` is counted while both sides are read, and `categories` while they are compared."""

    read: Tally = msgspec.field(default_factory=Tally)
    categories: dict[str, Tally] = msgspec.field(
        default_factory=lambda: {each.value: Tally() for each in (*Unlisted, *Category)}
    )

    def add_payment(
        self, category: Category | Unlisted, file: Sequence[FileRow], ledger: Sequence[LedgerRow]
    ) -> None:
        """Count the rows of one payment under its finding's category.

        Without a finding, `category` is for those of its approved records that have no row.
        """
        if isinstance(category, Unlisted):
            self._add_agreed_payment(category, file, ledger)
            return
        tally = self.categories[category]
        for row in file:
            tally.add_row(row.amount)
        for record in ledger:
            if record.is_covered and record.code:
                tally.add_record(record.amount)

    def _add_agreed_payment(
        self, without_row: Unlisted, file: Sequence[FileRow], ledger: Sequence[LedgerRow]
    ) -> None:
        """Pair rows with records of their type and amount. Other rows have no net effect."""
        tallies = self.categories
        unpaired: dict[tuple[str, int], list[LedgerRow]] = {}
        for record in sorted(ledger, key=lambda each: each.is_covered):
            if record.code == APPROVED:
                unpaired.setdefault((record.type, record.amount), []).append(record)
            elif record.is_covered and record.code:
                tallies[Unlisted.DECLINED].add_record(record.amount)
        for row in file:
            if row.code != APPROVED:
                tallies[Unlisted.DECLINED].add_row(row.amount)
            elif not (records := unpaired.get((row.type, row.amount))):
                tallies[Unlisted.CANCELLED].add_row(row.amount)
            elif (record := records.pop()).is_covered:
                tallies[Unlisted.MATCHED].add_row(row.amount)
                tallies[Unlisted.MATCHED].add_record(record.amount)
            else:
                tallies[Unlisted.OUTSIDE_PERIOD].add_row(row.amount)
        for records in unpaired.values():
            for record in records:
                if record.is_covered:
                    tallies[without_row].add_record(record.amount)

    def check_balance(self) -> None:
        """Raise `UnbalancedError` unless the categories add up to what was read."""
        total = Tally()
        for each in self.categories.values():
            total.add(each)
        if total != self.read:
            raise UnbalancedError(
                f"internal error, so there is no result: read {self.read}, but compared {total}"
            )
