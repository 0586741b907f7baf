"""Tells a subtotal from a transaction when a row has both a time and a label such as `小計`."""

from typing import Final

from deploy.inputs.tables import totals
from deploy.inputs.tables.csv_table import TOTAL, TRAILER, CsvTable, Row
from deploy.inputs.tables.mapping import format_rule
from deploy.inputs.values import quote

_LEVELS: Final = 8


class _Sum:
    """The rows since some point: their amounts as written, and net of refunds."""

    def __init__(self) -> None:
        self.rows = self.written = self.net = self.filtered_written = self.filtered_net = 0

    def add(self, written: int, net: int, is_filtered: bool) -> None:
        """Add a transaction's amount to the sums, both gross and net of refunds."""
        self.rows += 1
        if is_filtered:
            self.filtered_written += written
            self.filtered_net += net
        else:
            self.written += written
            self.net += net

    def equals(self, amount: int) -> bool:
        """Whether `amount` equals the running total, gross or net of refunds; False if empty."""
        with_filtered = self.written + self.filtered_written, self.net + self.filtered_net
        return self.rows > 0 and amount in (self.written, self.net, *with_filtered)


class SubtotalFinder:
    """A labelled row is a total if its amount is the sum of the transactions above it."""

    def __init__(self, table: CsvTable) -> None:
        self._table = table
        self._all = _Sum()
        self._since: dict[str, _Sum] = {}
        """The rows since the latest total with each ending of a label, for nested totals."""
        self._group, self._totals_above = _Sum(), 0
        self._last_s: float | None = None
        self._equals_all = False
        """Whether the latest transaction's amount is the sum of several above it."""
        self._data_columns: set[int] = set()
        """The columns in which a label was part of a transaction, such as a name."""

    def add(self, at_s: float, written: int, net: int, *, is_filtered: bool = False) -> None:
        """Add a transaction's amount to the running sums that identify subtotal rows.

        A total may or may not include the rows that a filter leaves out.
        """
        # The table skips the totals that have no time by itself.
        if (count := self._table.count_skipped(TOTAL)) != self._totals_above:
            self._group, self._totals_above = _Sum(), count
        if not is_filtered:
            self._equals_all = self._all.rows > 1 and self._all.equals(written)
        for each in (self._all, self._group, *self._since.values()):
            each.add(written, net, is_filtered)
        self._last_s = at_s

    def check_last(self, line: int) -> None:
        """Warn if the last transaction, which is at `line`, may be a total without a label."""
        has_total = self._table.count_skipped(TOTAL) or self._table.count_skipped(TRAILER)
        if self._equals_all and not has_total:
            self._table.warn(
                line,
                "read as a transaction, although its amount is the sum of all rows above; if it "
                f"is a total or trailer, leave it out with {format_rule('ignore.line', line)}",
            )

    def is_total(self, row: Row, at_s: float, amount: int) -> bool:
        """Whether a spreadsheet row is a subtotal, not a payment. Raises `InputError` if unsure."""
        at = max(row.labels, key=lambda each: totals.is_certain(row.values[each]))
        label = row.values[at]
        is_certain = totals.is_certain(label)
        if at in self._data_columns and not is_certain:
            return False
        sums = [
            each for each in (self._all, self._group, *self._since.values()) if each.equals(amount)
        ]
        rows = max((each.rows for each in sums), default=0)
        # A transaction may equal the sum by chance, so an uncertain label needs more evidence.
        is_usual, same_time = totals.is_sum(label), at_s == self._last_s
        if rows > 1:
            is_total = is_usual or (same_time and label.endswith("計"))
        else:
            is_first = rows == 1 and at not in self._data_columns
            is_total = is_first and (is_certain or (is_usual and same_time))
        if is_total:
            if not is_usual:
                self._table.warn(row.line, "skipped as a total, although it may be a transaction")
            self._since[label[-2:]] = _Sum()
            if len(self._since) > _LEVELS:
                del self._since[next(iter(self._since))]
            return True
        if is_certain and at in self._table.found.values():
            raise row.error(
                f"{quote(label)} looks like a total row, but {amount:,} is not the sum of the rows "
                "above; remove the row, or rename it if it is a transaction"
            )
        if is_certain or (rows and is_usual):
            self._table.warn(row.line, "read as a transaction, although it has a total's label")
        self._data_columns.add(at)
        return False
