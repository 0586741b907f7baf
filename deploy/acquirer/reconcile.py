"""Joins an acquirer's daily file with a ledger export in a temporary database, and compares."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from deploy.acquirer.reconcile_file import DailyFile, read_as_number
from deploy.acquirer.reconcile_rules import (
    APPROVED,
    PAYMENT_TYPES,
    UNDOING_TYPES,
    Category,
    FileRow,
    Finding,
    LedgerRow,
    compare_payment,
    compare_unknown_number,
    report_unclear_row,
)
from deploy.inputs.summary import TableSummary
from deploy.inputs.values import INT64_MAX, InputError, parse_choice
from kessai_wire.keys import business_date_of
from kessai_wire.values import State, Type

# `payment` is the RRN of the authorisation or sale. `number` is what a spreadsheet makes of `rrn`.
# A file row's `low` and `high` are set while its RRN is such a number (reconcile_file.Reference).
_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA temp_store = FILE;
PRAGMA cache_size = -16000;
CREATE TABLE file (line INTEGER PRIMARY KEY, rrn, type, amount, code, merchant, terminal, day,
    at_ms, payment, low, high, payment_low, payment_high, is_unclear DEFAULT 0);
CREATE TABLE ledger (rrn, type, amount, code, merchant, terminal, day, key, at_ms, acquirer,
    payment, original_key, number, held_code, is_expired);
CREATE TABLE finding (category, document);
"""
_INDEX_LEDGER: Final = """
CREATE INDEX ledger_by_key ON ledger (key) WHERE payment = rrn;
UPDATE ledger SET payment = coalesce((SELECT o.rrn FROM ledger AS o
    WHERE o.key = ledger.original_key AND o.payment = o.rrn), rrn) WHERE payment IS NULL;
CREATE INDEX ledger_by_payment ON ledger (payment);
CREATE INDEX ledger_by_rrn ON ledger (rrn) WHERE payment != rrn;
CREATE INDEX ledger_by_number ON ledger (number) WHERE number IS NOT NULL;
"""
_IS_COVERED: Final = """(at_ms >= :since AND at_ms < :until
    AND (:days = '[]' OR day IN (SELECT value FROM json_each(:days))))"""
_ROWS_BY_PAYMENT: Final = f"""
SELECT payment, 0 AS side, line AS position, payment_low IS NULL AS is_exact,
    line, rrn, type, amount, code, merchant, terminal, day, at_ms, '', 0
FROM file WHERE NOT is_unclear
UNION ALL
SELECT payment, 1, at_ms, 1,
    rrn, type, amount, code, merchant, terminal, day, key, {_IS_COVERED}, held_code, is_expired
FROM ledger WHERE acquirer = :acquirer AND payment IN (
    SELECT payment FROM file
    UNION ALL SELECT payment FROM ledger
    WHERE acquirer = :acquirer AND ({_IS_COVERED} OR held_code != ''))
ORDER BY payment, side, position
"""
# A declined record does not keep its amount, so its terminal must match instead.
_HAS_AMOUNT: Final = "iif(code IN ('', '00'), amount = ?, terminal = ?)"
_FILE_ROW: Final = "line, rrn, type, amount, code, merchant, terminal, day, at_ms"
_TYPE_NAMES: Final = {int(each): each.name for each in Type}
_DATES_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class Period:
    """The ledger records that a file should have: those of these business dates and this time.

    Dates are YYYYMMDD, and none means all. Times are Unix milliseconds.
    """

    business_dates: tuple[int, ...] = ()
    since_ms: int | None = None
    until_ms: int | None = None


class Total(msgspec.Struct):
    """A number of listed payments, and what each side charges for them."""

    count: int = 0
    acquirer_minor: int = 0
    ledger_minor: int = 0


class Summary(msgspec.Struct, frozen=True):
    """The result of a comparison, without its findings. `agrees` ignores `NOT_DELIVERED`."""

    agrees: bool
    acquirer: str
    period: Period
    ledger_node: str
    ledger_index: int
    payments: int
    totals: dict[Category, Total]
    warnings: list[str]
    input: TableSummary


class _ExportLine(msgspec.Struct, gc=False):
    """The fields that a comparison needs from a line of an export (node/storage/export.py)."""

    kind: str
    node: str = ""
    index: int = 0
    acquirer: str = ""
    key: str = ""
    rrn: str = ""
    type: int = 0
    amount_minor: int = 0
    response_code: str = ""
    merchant: str = ""
    terminal: str = ""
    original_key: str = ""
    original_rrn: str = ""
    settled_at_ms: int = 0
    stamp_ms: int | None = None
    state: int = 0
    held_code: str = ""


@contextmanager
def open_reconciliation(path: Path) -> Iterator[Reconciliation]:
    """Read a daily file. Raises `InputError`, or `OSError` if the temporary database fails.

    SQLite unlinks a database without a name as soon as it has opened it, so no exit leaves it.
    """
    try:
        with closing(apsw.Connection("")) as database:
            yield Reconciliation(database, path)
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as problem:
        advice = "set TMPDIR to a folder with free space"
        raise OSError(f"the temporary database failed ({problem}): {advice}") from problem


class Reconciliation:
    """One comparison of a file with the ledger. Memory use does not depend on their sizes."""

    def __init__(self, database: apsw.Connection, path: Path) -> None:
        self._database, self._path = database, path
        self._meta = _ExportLine("meta")
        database.execute(_SCHEMA).fetchall()
        daily = DailyFile(path)
        rows = (
            (*row, payment.text, *(own.span or (None, None)), *(payment.span or (None, None)))
            for row, own, payment in daily
        )
        with database:
            database.executemany(f"INSERT INTO file VALUES ({'?, ' * 14}0)", rows)
        self._input = daily.table.summary()
        self._warnings = list(self._input.warnings)
        if not self._input.rows:
            raise InputError(f"{path}: has no transactions, so there is nothing to compare")
        if "response_code" not in self._input.columns:
            self._warnings.append(
                "there is no response_code column: every row counts as approved"
                + daily.describe_ignored_columns()
            )

    def compare(
        self, export: Iterable[str], period: Period, acquirer: str, configured: Collection[str]
    ) -> Summary:
        """Compare the file with a complete ledger export. Raises `InputError`.

        Without dates or a start, `period` gets the file's dates. An empty `acquirer` is inferred.
        """
        period = self._complete_period(period)
        with self._database:
            insert = f"INSERT INTO ledger VALUES ({'?, ' * 14}?)"
            self._database.executemany(insert, self._convert_export(export))
            self._database.execute(_INDEX_LEDGER)
            self._restore_references()
            known = self._count_known_rows()
            acquirer = self._choose_acquirer(acquirer, configured, known)
            payments, totals = self._store_findings(acquirer, period)
        agrees = not any(t.count for c, t in totals.items() if c is not Category.NOT_DELIVERED)
        if not known:
            message = (
                "the ledger knows none of its RRNs; it is the file of another cluster, "
                "unless a restore or a forced failover has discarded all of these payments"
            )
            if agrees:
                raise InputError(f"{self._path}: {message}")
            self._warnings.append(f"the file may be the wrong one: {message}")
        elif agrees and not self._has_covered_records(acquirer, period):
            raise InputError(
                f"{self._path}: the ledger has no record of {acquirer} in the file's period, so "
                "nothing could be found missing: check --date, --since, --until and business_date"
            )
        if totals[Category.ONLY_LEDGER].count:
            self._warn_of_period(acquirer, period)
        if totals[Category.DUPLICATE].count:
            self._warn_of_copied_rows()
        node, index = self._meta.node, self._meta.index
        return Summary(
            agrees, acquirer, period, node, index, payments, totals, self._warnings, self._input
        )

    def read_findings(self, category: Category) -> Iterator[Finding]:
        """Yield the findings of one category, after `compare`."""
        query = "SELECT document FROM finding WHERE category = ? ORDER BY rowid"
        decode = msgspec.json.Decoder(Finding).decode
        return (decode(document) for (document,) in self._query(query, category.value))

    def _query(self, query: str, *values: Any) -> Iterator[Any]:
        """Run a query with positional values, and return its rows."""
        return self._database.execute(query, values)

    def _complete_period(self, period: Period) -> Period:
        """Give a period that has neither dates nor a start the business dates of the file."""
        if period.business_dates or period.since_ms is not None:
            return period
        if "business_date" not in self._input.columns:
            raise InputError(f"{self._path}: has no business_date column; pass --date or --since")
        query = "SELECT DISTINCT day FROM file ORDER BY day LIMIT ?"
        days = tuple(day for (day,) in self._query(query, _DATES_MAX + 1))
        if len(days) > _DATES_MAX:
            raise InputError(f"{self._path}: has over {_DATES_MAX:,} business dates; pass --since")
        return Period(days, None, period.until_ms)

    def _convert_export(self, export: Iterable[str]) -> Iterator[tuple[Any, ...]]:
        """Yield a `ledger` row for each payment and message that involves an acquirer."""
        for line in map(msgspec.json.Decoder(_ExportLine).decode, export):
            if line.kind == "meta":
                self._meta = line
            if not line.acquirer or line.kind not in ("record", "outbox"):
                continue
            kind, code = _TYPE_NAMES[line.type], line.response_code
            if kind in PAYMENT_TYPES:
                payment: str | None = line.rrn
            elif line.kind == "outbox" or (code == APPROVED and line.amount_minor):
                payment = line.original_rrn or None
            else:
                continue  # a follow-up that changed nothing is not sent
            yield (
                *(line.rrn, kind, line.amount_minor, code, line.merchant, line.terminal),
                *(business_date_of(line.key), line.key, line.stamp_ms or line.settled_at_ms),
                *(line.acquirer, payment, line.original_key, read_as_number(line.rrn)),
                *(line.held_code, line.state == State.EXPIRED),
            )

    def _restore_references(self) -> None:
        """Replace the numbers that a spreadsheet made of RRNs, where the ledger leaves no doubt."""
        restored = 0
        query = f"""SELECT {_FILE_ROW}, payment, low, high, payment_low, payment_high FROM file
            WHERE low IS NOT NULL OR payment_low IS NOT NULL"""
        for *cells, payment, low, high, payment_low, payment_high in self._query(query):
            row = FileRow(*cells)
            found = self._find_messages(row, low, high)
            if len(found) == 1:
                row = row._replace(rrn=found[0][0])
            if payment_low is None:
                payments = [payment]
            else:
                payments = self._find_payments(row, found, payment_low, payment_high)
            if len(payments) == 1:
                restored += 1
                update = "UPDATE file SET rrn = ?, payment = ?, payment_low = NULL WHERE line = ?"
                self._query(update, row.rrn, payments[0], row.line)
            elif any(self._find_by_number(payment_low, payment_high, "payment = rrn")):
                self._query("UPDATE file SET is_unclear = 1 WHERE line = ?", row.line)
        if restored:
            self._warnings.append(
                f"a spreadsheet has turned RRNs into numbers; rows matched despite it: {restored:,}"
            )

    def _find_by_number(
        self, low: float, high: float, condition: str, *values: Any
    ) -> list[tuple[str, str]]:
        """Return the RRN and payment of up to two ledger rows whose RRN reads as such a number."""
        query = f"""SELECT DISTINCT rrn, payment FROM ledger INDEXED BY ledger_by_number
            WHERE number BETWEEN ? AND ? AND {condition} LIMIT 2"""
        return list(self._query(query, low, high, *values))

    def _find_messages(
        self, row: FileRow, low: float | None, high: float | None
    ) -> list[tuple[str, str]]:
        """Return the RRN and payment of the ledger rows that a file row may stand for."""
        if low is None or high is None:
            query = """SELECT DISTINCT rrn, payment FROM ledger
                WHERE rrn = ? AND payment != rrn AND type = ?"""
            return list(self._query(query, row.rrn, row.type))
        condition = f"type = ? AND ? IN (0, day) AND {_HAS_AMOUNT}"
        values = (row.type, row.business_date, row.amount, row.terminal)
        found = self._find_by_number(low, high, condition, *values)
        if len(found) > 1:
            condition += " AND terminal = ?"
            return self._find_by_number(low, high, condition, *values, row.terminal) or found
        return found

    def _find_payments(
        self, row: FileRow, messages: Sequence[tuple[str, str]], low: float, high: float
    ) -> list[str]:
        """Return the payments that a row may belong to, given the ledger rows that it may be."""
        numbers = ((payment, read_as_number(payment)) for _, payment in messages)
        payments = [
            each for each, number in numbers if number is not None and low <= number <= high
        ]
        if payments or row.type in PAYMENT_TYPES:
            return payments
        condition = f"payment = rrn AND ? IN ('', terminal) AND (NOT ? OR {_HAS_AMOUNT})"
        values = (row.terminal, row.type in UNDOING_TYPES, row.amount, row.terminal)
        return [payment for _, payment in self._find_by_number(low, high, condition, *values)]

    def _count_known_rows(self) -> dict[str, int]:
        """Count the file's rows whose payment the ledger has, by that payment's acquirer."""
        query = """SELECT acquirer, count(DISTINCT line) FROM file JOIN ledger USING (payment)
            WHERE payment_low IS NULL GROUP BY acquirer ORDER BY acquirer"""
        return dict(self._query(query))

    def _choose_acquirer(
        self, given: str, configured: Collection[str], known: dict[str, int]
    ) -> str:
        """Return the acquirer whose file this is. Raises `InputError` if that is in doubt."""
        in_ledger = (name for (name,) in self._query("SELECT DISTINCT acquirer FROM ledger"))
        names = sorted({*configured, *in_ledger})
        if not names:
            raise InputError("this cluster has no acquirers, and its ledger has no payment of one")
        owners = ", ".join(f"{name} ({rows:,})" for name, rows in known.items())
        if not given:
            if len(candidates := list(known) or names) == 1:
                return candidates[0]
            cause = f"has rows of {owners}" if known else "the ledger knows none of its RRNs"
            raise InputError(f"{self._path}: {cause}; pass --acquirer {' or '.join(candidates)}")
        try:
            name = parse_choice(given, names)
        except InputError as problem:
            raise InputError(f"--acquirer: {problem}") from problem
        if known and name not in known:
            raise InputError(f"{self._path}: is not a file of {name}: it has rows of {owners}")
        if len(known) > 1:
            self._warnings.append(f"the ledger has these rows under several acquirers: {owners}")
        return name

    def _store_findings(self, acquirer: str, period: Period) -> tuple[int, dict[Category, Total]]:
        """Compare every payment and store the findings. Return the payments and the totals."""
        payments, totals = 0, {category: Total() for category in Category}
        for finding in self._compare_payments(acquirer, period):
            payments += 1
            if finding is not None:
                total = totals[finding.category]
                total.count += 1
                total.acquirer_minor += finding.acquirer_minor
                total.ledger_minor += finding.ledger_minor
                document = msgspec.json.encode(finding)
                self._query("INSERT INTO finding VALUES (?, ?)", finding.category.value, document)
        return payments, totals

    def _compare_payments(self, acquirer: str, period: Period) -> Iterator[Finding | None]:
        """Yield the result for each payment that the file has or should have."""
        rows: Iterator[Any] = self._database.execute(_ROWS_BY_PAYMENT, _bind(acquirer, period))
        for payment, group in itertools.groupby(rows, itemgetter(0)):
            both = list(group)
            file = [FileRow(*row[4:-2]) for row in both if not row[1]]
            ledger = [LedgerRow(*row[4:]) for row in both if row[1]]
            if any(row[3] for row in both):
                yield compare_payment(payment, file, ledger)
            else:
                yield from compare_unknown_number(payment, file)
        for payment, *cells in self._query(
            f"SELECT payment, {_FILE_ROW} FROM file WHERE is_unclear"
        ):
            yield report_unclear_row(payment, FileRow(*cells))

    def _has_covered_records(self, acquirer: str, period: Period) -> bool:
        """Whether the period includes any of the acquirer's ledger rows."""
        query = f"SELECT EXISTS (SELECT 1 FROM ledger WHERE acquirer = :acquirer AND {_IS_COVERED})"
        return bool(self._database.execute(query, _bind(acquirer, period)).get)

    def _warn_of_copied_rows(self) -> None:
        """Point out duplicates that may be copies of a row, and not second charges."""
        query = """SELECT sum(copies) FROM (SELECT count(*) - 1 AS copies FROM file
            WHERE code = '00' GROUP BY rrn, payment, type, amount, terminal, at_ms)"""
        if copies := self._database.execute(query).get:
            self._warnings.append(
                f"rows that are identical to an earlier row: {copies:,}. If you have joined files "
                "that overlap, these are not duplicate charges"
            )

    def _warn_of_period(self, acquirer: str, period: Period) -> None:
        """Point out where the period, and not a loss, may explain what the file lacks."""
        query = f"""SELECT count(*) FROM ledger WHERE acquirer = :acquirer AND code = '00'
            AND {_IS_COVERED} AND at_ms > (SELECT max(at_ms) FROM file)
            AND rrn NOT IN (SELECT rrn FROM file)"""
        if later := self._database.execute(query, _bind(acquirer, period)).get:
            self._warnings.append(
                f"ledger records newer than the file's last row: {later:,}. If the file was "
                "written before the day had ended, pass that time as --until"
            )
        if len(period.business_dates) > 1:
            self._warnings.append(
                "the file is expected to have all of several business dates. If it has only "
                "late rows of one, name the others with --date"
            )


def _bind(acquirer: str, period: Period) -> dict[str, Any]:
    """Return the values of the named parameters in `_IS_COVERED`, and the acquirer."""
    return {
        "acquirer": acquirer,
        "days": str(list(period.business_dates)),
        "since": period.since_ms or 0,
        "until": INT64_MAX if period.until_ms is None else period.until_ms,
    }
