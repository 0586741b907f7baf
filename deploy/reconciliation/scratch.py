"""The temporary database in which a daily file is joined with a ledger export."""

import itertools
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from operator import gt, itemgetter
from typing import Any, Final, NamedTuple

import apsw

from deploy.inputs.bulk_insert import insert_rows
from deploy.reconciliation.accounts import Tally
from deploy.reconciliation.model import FileRow, LedgerRow, Period, PreviousRow
from deploy.reconciliation.rules import FileTraits
from deploy.reconciliation.times import CLOCK_TOLERANCE_MS, DELAY_MAX_MS
from node.host_profile import Codes

_FILE_ROW: Final = ", ".join(FileRow._fields)
_LEDGER_ROW: Final = ", ".join(LedgerRow._fields)
_MESSAGE_COLUMNS: Final = "is_negative, payment, low, high, payment_low, payment_high"
_FILE_COLUMNS: Final = f"""line INTEGER PRIMARY KEY, {", ".join(FileRow._fields[1:])},
    {_MESSAGE_COLUMNS}, is_unclear DEFAULT 0"""
# `previous` has the messages of the file before this one, if that was given.
# `newest_previous` has the lines of a few of them, whose records show which file it is.
# `payment` is the RRN of the authorisation or sale. `number` is what a spreadsheet makes of `rrn`.
# A file row's `low` and `high` are set while its RRN is such a number (see `Reference`).
# `other` has the file's rows that are not compared. `written` is an amount with its sign.
# A ledger row that `is_due` has its payment compared even if the file does not name it.
# `matched` pairs the rows of `file` and `ledger` that need no rule, and the `unmatched` views
# have the rest.
_SCHEMA: Final = f"""
PRAGMA journal_mode = OFF;
PRAGMA temp_store = FILE;
PRAGMA cache_size = -48000;
CREATE TABLE file ({_FILE_COLUMNS});
CREATE TABLE previous ({_FILE_COLUMNS});
CREATE TABLE newest_previous (line INTEGER PRIMARY KEY);
CREATE TABLE other (line INTEGER PRIMARY KEY, type, written, merchant, terminal, business_date,
    code);
CREATE VIEW summed AS SELECT * FROM other UNION ALL
    SELECT line, type, iif(is_negative, -amount, amount), merchant, terminal, business_date, code
    FROM file;
CREATE TABLE total (line INTEGER PRIMARY KEY, document);
CREATE TABLE ledger ({_LEDGER_ROW}, is_due, acquirer, payment, original_key, number);
CREATE TABLE matched (line INTEGER PRIMARY KEY, record, amount);
CREATE TABLE unmatched_line (id INTEGER PRIMARY KEY);
CREATE TABLE unmatched_record (id INTEGER PRIMARY KEY);
CREATE VIEW unmatched_file AS SELECT * FROM file WHERE line IN unmatched_line;
CREATE VIEW unmatched_ledger AS SELECT * FROM ledger WHERE rowid IN unmatched_record;
CREATE TABLE finding (category, document);
CREATE INDEX finding_by_category ON finding (category);
BEGIN;
"""
_INDEX_LEDGER: Final = """
CREATE INDEX ledger_by_key ON ledger (key) WHERE payment = rrn;
UPDATE ledger SET acquirer = coalesce((SELECT o.acquirer FROM ledger AS o
    WHERE o.key = ledger.original_key AND o.payment = o.rrn), acquirer)
    WHERE payment IS NULL AND is_unsent;
UPDATE ledger SET payment = coalesce((SELECT o.rrn FROM ledger AS o
    WHERE o.key = ledger.original_key AND o.payment = o.rrn), rrn) WHERE payment IS NULL;
CREATE INDEX ledger_by_payment ON ledger (payment);
CREATE INDEX ledger_by_rrn ON ledger (rrn) WHERE payment != rrn;
CREATE INDEX ledger_by_number ON ledger (number) WHERE number IS NOT NULL;
"""
_MATCH_PLAIN: Final = f"""
INSERT INTO matched SELECT f.line, l.rowid, f.amount
FROM file AS f CROSS JOIN ledger AS l ON l.payment = f.payment
WHERE f.type IN ('AUTHORISE', 'SALE') AND f.code = '00' AND f.payment_low IS NULL
    AND NOT f.is_conditional
    AND (+l.rrn, l.type, l.code, l.amount, l.acquirer) = (f.rrn, f.type, f.code, f.amount, ?1)
    AND l.is_covered AND NOT l.is_unsent AND NOT l.is_dismissed
    AND (NOT ?2 OR f.merchant IN ('', l.merchant))
    AND (NOT ?3 OR f.processed_ms IS NULL OR f.processed_ms - l.at_ms <= {DELAY_MAX_MS})
    AND f.payment NOT IN (SELECT payment FROM previous)
    AND f.payment NOT IN (
        SELECT payment FROM file GROUP BY payment HAVING count(*) > 1
        UNION ALL SELECT payment FROM ledger GROUP BY payment HAVING count(*) > 1)
"""
_LIST_UNMATCHED: Final = """
INSERT INTO unmatched_line SELECT line FROM file EXCEPT SELECT line FROM matched ORDER BY 1;
INSERT INTO unmatched_record SELECT rowid FROM ledger EXCEPT SELECT record FROM matched ORDER BY 1;
"""
_PADDING: Final = ", 0" * (len(LedgerRow._fields) - len(FileRow._fields))
# These break ties, so that no result depends on the order of the export.
_CODE_COLUMN: Final = 5 + LedgerRow._fields.index("code")
_KEY_COLUMN: Final = 5 + LedgerRow._fields.index("key")
_ROWS_BY_PAYMENT: Final = f"""
SELECT payment, 0 AS side, line AS position, payment_low IS NULL AS is_exact, {_FILE_ROW}{_PADDING}
FROM unmatched_file WHERE NOT is_unclear
UNION ALL
SELECT payment, 1, at_ms, 1, {_LEDGER_ROW}
FROM ledger WHERE acquirer = ?1 AND payment IN (
    SELECT payment FROM unmatched_file WHERE NOT is_unclear
    UNION ALL SELECT payment FROM unmatched_ledger WHERE acquirer = ?1 AND is_due)
ORDER BY payment, side, position, {_CODE_COLUMN} DESC, {_KEY_COLUMN}
"""
_FILE_CELLS: Final = slice(4, 4 + len(FileRow._fields))
_TIMES_SAMPLED: Final = 10_000
_NEWEST_SAMPLED: Final = 100


class PaymentRows(NamedTuple):
    """Both sides of one payment. Unless `is_rrn_exact`, `rrn` is a spreadsheet's number."""

    rrn: str
    file: list[FileRow]
    ledger: list[LedgerRow]
    is_rrn_exact: bool


@contextmanager
def open_scratch() -> Iterator[Scratch]:
    """Open an empty database. Raises `OSError` if it fails within the block.

    SQLite unlinks a database without a name as soon as it has opened it, so no exit leaves it.
    """
    try:
        with closing(apsw.Connection("")) as database:
            yield Scratch(database)
    except (apsw.FullError, apsw.IOError, apsw.CantOpenError) as problem:
        advice = "set TMPDIR to a folder with free space"
        raise OSError(f"the temporary database failed ({problem}): {advice}") from problem


class Scratch:
    """The tables of one reconciliation, in a transaction that is never committed."""

    def __init__(self, database: apsw.Connection) -> None:
        self._database = database
        database.execute(_SCHEMA).fetchall()

    def query(self, query: str, *values: Any) -> Iterator[Any]:
        """Run a query with positional values, and return its rows."""
        return self._database.execute(query, values)

    def ask(self, query: str, *values: Any) -> int:
        """Run a query for one number. NULL becomes 0."""
        return int(self._database.execute(query, values).get or 0)

    def load_file(self, rows: Iterable[Sequence[Any]], table: str = "file") -> None:
        """Fill the table `file` or `previous`. A row has all of its columns but `is_unclear`."""
        insert_rows(self._database, f"{table} ({_FILE_ROW}, {_MESSAGE_COLUMNS})", rows)

    def load_previous(self, rows: Iterable[Sequence[Any]]) -> None:
        """Fill the tables `previous` and `newest_previous`. RRNs rise with time."""
        self.load_file(rows, "previous")
        insert = """INSERT INTO newest_previous
            SELECT line FROM previous ORDER BY low IS NOT NULL, rrn DESC LIMIT ?"""
        self.query(insert, _NEWEST_SAMPLED)

    def load_ledger(self, rows: Iterable[Sequence[Any]]) -> None:
        """Add rows to the table `ledger`."""
        insert_rows(self._database, "ledger", rows)

    def list_unknown_rrns(self) -> Iterator[str]:
        """Yield the exact RRNs of `file` and `newest_previous` that `ledger` lacks, in order."""
        query = """SELECT rrn FROM file WHERE low IS NULL
            UNION SELECT payment FROM file WHERE payment_low IS NULL AND payment != rrn
            UNION SELECT rrn FROM previous WHERE low IS NULL AND line IN newest_previous
            EXCEPT SELECT rrn FROM ledger ORDER BY 1"""
        yield from (rrn for (rrn,) in self.query(query))

    def list_number_spans(self) -> Iterator[tuple[float, float]]:
        """Yield the span of each number that a spreadsheet has made of an RRN."""
        for table in ("file", "previous"):
            query = f"""SELECT DISTINCT low, high FROM (SELECT rrn, low, high FROM {table}
                UNION ALL SELECT payment, payment_low, payment_high FROM {table})
                WHERE low IS NOT NULL
                AND rrn NOT IN (SELECT rrn FROM ledger WHERE number IS NOT NULL)"""
            yield from self.query(query)

    def index_ledger(self) -> None:
        """Link each follow-up to its payment, once the whole ledger is loaded."""
        self._database.execute(_INDEX_LEDGER)

    def list_known_acquirers(self) -> list[str]:
        """List the keys of `count_known_rows`, without joining every row."""
        query = """WITH first AS MATERIALIZED (
                SELECT acquirer FROM file CROSS JOIN ledger USING (payment)
                WHERE payment_low IS NULL AND acquirer != '' LIMIT 1)
            SELECT acquirer FROM first UNION
            SELECT acquirer FROM ledger WHERE acquirer != '' AND acquirer NOT IN first
                AND +payment IN (SELECT payment FROM file WHERE payment_low IS NULL) ORDER BY 1"""
        return [name for (name,) in self.query(query)]

    def count_known_rows(self) -> dict[str, int]:
        """Count the file's rows whose payment the ledger has, by that payment's acquirer."""
        query = """SELECT acquirer, count(DISTINCT line) FROM file JOIN ledger USING (payment)
            WHERE payment_low IS NULL AND acquirer != '' GROUP BY acquirer ORDER BY acquirer"""
        return dict(self.query(query))

    def mark_conditional_approvals(self, codes: Codes) -> None:
        """Count them as approvals: the ledger has declined them, but the acquirer has charged."""
        for table in ("file", "previous"):
            update = f"""UPDATE {table} SET code = '00', is_conditional = 1
                WHERE type IN ('AUTHORISE', 'SALE') AND code IN (SELECT value FROM json_each(?))"""
            self.query(update, json.dumps(codes.conditional))

    def join_previous(self, period: Period) -> None:
        """Index the previous file, and make the records due that its end may have left open."""
        self.query("CREATE INDEX previous_by_payment ON previous (payment)")
        if period.since_ms is not None:
            update = """UPDATE ledger SET is_due = 1 WHERE at_ms >= ?1 - ?2 AND at_ms < ?1
                AND (?3 = '[]' OR merchant IN (SELECT value FROM json_each(?3)))"""
            self.query(update, period.since_ms, period.margin_ms, json.dumps(period.merchants))

    def read_previous_rows(self, payment: str) -> list[PreviousRow]:
        """Return a payment's approved rows in the previous file, after `join_previous`."""
        query = f"SELECT {_FILE_ROW} FROM previous WHERE payment = ? AND code = '00' ORDER BY line"
        return [PreviousRow(*cells) for cells in self.query(query, payment)]

    def is_chronological(self) -> bool:
        """Whether no row of the file has an earlier time than the row above it."""
        query = "SELECT processed_ms FROM file WHERE processed_ms IS NOT NULL ORDER BY line"
        return not sum(itertools.starmap(gt, itertools.pairwise(self.query(query))))

    def has_live_times(self) -> bool:
        """Whether at least half of the first approved payments have the ledger's time."""
        query = """SELECT 2 * sum(lag <= ?) >= count(*) FROM (
            SELECT abs(f.processed_ms - l.at_ms) AS lag FROM file AS f CROSS JOIN ledger AS l
            ON l.payment = f.payment AND l.rrn = f.rrn AND l.type = f.type AND l.code = '00'
            WHERE f.type IN ('AUTHORISE', 'SALE') AND f.processed_ms IS NOT NULL LIMIT ?)"""
        return bool(self.ask(query, CLOCK_TOLERANCE_MS, _TIMES_SAMPLED))

    def match_plain_payments(self, acquirer: str, traits: FileTraits) -> Tally:
        """Count the payments that are one equal approval on each side, and nothing else.

        `compare_payment` would find them all matched, so `read_payments` leaves them out. The
        methods below this one need it to have run.
        """
        self.query(_MATCH_PLAIN, acquirer, traits.compares_merchants, traits.has_live_times)
        self.query(_LIST_UNMATCHED)
        [(count, amount)] = self.query("SELECT count(*), coalesce(sum(amount), 0) FROM matched")
        return Tally(file_rows=count, file_minor=amount, ledger_records=count, ledger_minor=amount)

    def read_payments(self, acquirer: str) -> Iterator[PaymentRows]:
        """Yield each payment that the file has or should have, in the order of the RRNs."""
        rows = self.query(_ROWS_BY_PAYMENT, acquirer)
        for payment, group in itertools.groupby(rows, itemgetter(0)):
            both = list(group)
            yield PaymentRows(
                rrn=payment,
                file=[FileRow(*row[_FILE_CELLS]) for row in both if not row[1]],
                ledger=[LedgerRow(*row[4:]) for row in both if row[1]],
                is_rrn_exact=any(row[3] for row in both),
            )

    def read_unclear_rows(self) -> Iterator[tuple[str, FileRow]]:
        """Yield each row whose payment has several readings, after that payment's number."""
        query = f"SELECT payment, {_FILE_ROW} FROM unmatched_file WHERE is_unclear"
        return ((payment, FileRow(*cells)) for payment, *cells in self.query(query))

    def count_copied_rows(self) -> int:
        """Count the approved rows that are identical to an earlier row."""
        query = """SELECT sum(copies) FROM (SELECT count(*) - 1 AS copies FROM unmatched_file
            WHERE code = '00' GROUP BY rrn, payment, type, amount, terminal, processed_ms)"""
        return self.ask(query)

    def count_later_records(self, acquirer: str) -> int:
        """Count the approvals of the period that the file lacks, and that follow its last row."""
        query = """SELECT count(*) FROM unmatched_ledger WHERE acquirer = ? AND code = '00'
            AND is_covered AND at_ms > (SELECT max(processed_ms + resolution_ms - 1) FROM file)
            AND rrn NOT IN (SELECT rrn FROM file)"""
        return self.ask(query, acquirer)

    def count_late_records(self, acquirer: str, period: Period) -> int:
        """Count the approvals of earlier business dates that are due, and that the file lacks."""
        query = """SELECT count(*) FROM unmatched_ledger WHERE acquirer = ? AND code = '00'
            AND is_due AND business_date < ? AND rrn NOT IN (SELECT rrn FROM file)"""
        return self.ask(query, acquirer, min(period.business_dates, default=0))

    def count_absent_merchants(self, acquirer: str) -> int:
        """Count the merchants that have an approval in the period, but no row in the file."""
        query = """SELECT count(DISTINCT merchant) FROM unmatched_ledger
            WHERE acquirer = ? AND is_covered AND code = '00' AND merchant NOT IN (
                SELECT merchant FROM ledger WHERE payment IN (SELECT payment FROM unmatched_file))
            AND merchant NOT IN (SELECT merchant FROM ledger WHERE rowid NOT IN unmatched_record)"""
        return self.ask(query, acquirer)
