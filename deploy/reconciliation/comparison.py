"""Compares an acquirer's daily file with a ledger export.

`daily_file` and `ledger_side` read the two sides, and `scratch` joins them. `rules` decides each
payment, `totals` checks the file against itself, and `accounts` proves that nothing was left out.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.inputs.tables.declared_columns import Breach
from deploy.inputs.tables.header import list_headings
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping, format_rule
from deploy.inputs.tables.row import Row
from deploy.inputs.tables.summary import TableSummary
from deploy.inputs.values import InputError, parse_choice, quote
from deploy.reconciliation.accounts import Accounts, Tally, Unlisted
from deploy.reconciliation.compared_cells import compare_cells
from deploy.reconciliation.cut_offs import compare_across_cut_offs
from deploy.reconciliation.daily_file import DailyFile, OtherRow, read_other_row
from deploy.reconciliation.ledger_reader import LedgerReader
from deploy.reconciliation.ledger_side import LedgerSide
from deploy.reconciliation.model import Category, FileRow, Finding, LedgerRow, LeftOut
from deploy.reconciliation.model import Period as Period
from deploy.reconciliation.periods import (
    DATES_MAX,
    find_business_dates,
    find_late_dates,
    find_previous_period,
)
from deploy.reconciliation.references import ReferenceRestorer
from deploy.reconciliation.rules import FileTraits, compare_unknown_number, report_unclear_row
from deploy.reconciliation.scratch import Scratch, open_scratch
from deploy.reconciliation.totals import StatedTotal, check_totals
from deploy.topology.acquirers import SERVICES, Acquirer
from node.acquirers.policy import Router
from node.host_profile import DEFAULT_CODES

_AMOUNT_AT: Final = FileRow._fields.index("amount")
_COMPARED_COLUMNS: Final = frozenset({"rrn", "original_rrn", "type", "amount", "response_code"})


class Total(msgspec.Struct):
    """A number of findings, and what each side charges for them."""

    count: int = 0
    acquirer_minor: int = 0
    ledger_minor: int = 0


class Summary(msgspec.Struct, frozen=True):
    """The result of a comparison, without its findings. `agrees` means that none is a difference.

    `checked_totals` counts the file's total rows and trailers, whether or not they are right. Each
    heading of the file is in `compared_columns` or in `uncompared_columns`.
    """

    agrees: bool
    acquirer: str
    period: Period
    ledger_node: str
    ledger_index: int
    payments: int
    totals: dict[Category, Total]
    warnings: list[str]
    input: TableSummary
    accounts: Accounts
    checked_totals: int
    left_out: LeftOut
    compared_columns: list[str]
    uncompared_columns: list[str]


@contextmanager
def open_reconciliation(path: Path, mapping: TableMapping = NO_MAPPING) -> Iterator[Reconciliation]:
    """Read a daily file. Raises `InputError`, or `OSError` if the temporary database fails."""
    with open_scratch() as scratch:
        yield Reconciliation(scratch, path, mapping)


class Reconciliation:
    """One comparison of a file with the ledger. Memory use does not depend on their sizes."""

    def __init__(self, scratch: Scratch, path: Path, mapping: TableMapping) -> None:
        self._scratch = scratch
        self._path = path
        self._accounts = Accounts()
        self._totals = {category: Total() for category in Category}
        self._daily = DailyFile(path, mapping)
        self._has_previous = False
        self._daily.table.on_breach = self._store_breach
        scratch.load_file(self._read_file())
        self._input = self._daily.table.summary()
        self._accounts.read.file_rows += self._input.rows  # the reader's own count
        self._warnings = list(self._input.warnings)
        self._require_messages()
        sheets = [str(each) for each in self._input.unread if each.may_hold_rows]
        for part in (*sheets, *self._daily.table.list_hiding_warnings()):
            self._store(Finding(Category.UNREAD_PART, detail=part))
        self._warn_if_absent("response_code", ": every row counts as approved")

    def read_previous(self, path: Path) -> None:
        """Read the messages of the file before this one, by the same rules. Raises `InputError`."""
        # Its cells were checked on its own night.
        previous = DailyFile(path, self._daily.table.mapping)
        previous.table.on_breach = lambda breach: None
        self._scratch.load_previous(previous.read(lambda other: None))
        self._has_previous = True

    def compare(
        self,
        export: LedgerReader | Iterable[str],
        period: Period,
        acquirer: str,
        configured: Collection[Acquirer | str],
        *,
        compares_merchants: bool = True,
    ) -> Summary:
        """Compare the file with a ledger or its export. Raises `InputError` or `UnbalancedError`.

        Without dates or a start, `period` gets the file's dates. An empty `acquirer` is inferred.
        One that is `configured` by name alone has the standard codes, and takes all card services.
        """
        given = period
        period = self._complete_period(given)
        settings = [Acquirer(e, "", SERVICES) if isinstance(e, str) else e for e in configured]
        ledger = LedgerSide(period, Router(settings))
        if isinstance(export, LedgerReader):
            self._scratch.load_ledger(ledger.convert(export.read_period(period)))
            unknown_rrns = self._scratch.list_unknown_rrns()
            export = export.look_up(unknown_rrns, self._scratch.list_number_spans())
        self._scratch.load_ledger(ledger.convert(export))
        self._scratch.index_ledger()
        if restored := ReferenceRestorer(self._scratch.query).restore():
            self._warnings.append(
                f"a spreadsheet has turned RRNs into numbers; rows matched despite it: {restored:,}"
            )
        known = self._scratch.list_known_acquirers()
        acquirer = self._choose_acquirer(acquirer, [each.name for each in settings], known)
        codes = next((each.codes for each in settings if each.name == acquirer), DEFAULT_CODES)
        self._scratch.mark_conditional_approvals(codes)
        left_out = self._daily.count_left_out(codes.conditional)
        self._warn_of_left_out(left_out)
        for finding in check_totals(self._scratch.query, self._daily.table):
            self._store(finding)
        traits = FileTraits(
            codes=codes,
            compares_merchants=compares_merchants,
            is_chronological=self._scratch.is_chronological(),
            has_live_times=self._scratch.has_live_times(),
            period=period,
            horizon=ledger.horizon,
            omits=self._daily.table.mapping.omits,
            late_dates=find_late_dates(self._scratch.query, given),
            previous=self._join_previous(period, acquirer) if self._has_previous else None,
        )
        payments = self._store_payments(acquirer, traits)
        also_compared = self._compare_cells(acquirer, traits)
        self._count_other_records(acquirer, ledger)
        self._accounts.check_balance()
        self._check_coverage(acquirer, ledger, is_known=bool(known))
        self._warn_of_causes(acquirer, period)
        compared, uncompared = self._split_headings(also_compared)
        return Summary(
            agrees=not self._list_differences(),
            acquirer=acquirer,
            period=period,
            ledger_node=ledger.node,
            ledger_index=ledger.index,
            payments=payments,
            totals=self._totals,
            warnings=self._warnings,
            input=self._input,
            accounts=self._accounts,
            checked_totals=self._scratch.ask("SELECT count(*) FROM total"),
            left_out=left_out,
            compared_columns=compared,
            uncompared_columns=uncompared,
        )

    def check_file(self) -> tuple[TableSummary, list[tuple[str, bool, int, int]]]:
        """Check the file alone. Raises `InputError` for an unreadable row or a wrong total.

        Returns what was read, and the count and yen of each type, approved and not.
        """
        self._scratch.mark_conditional_approvals(DEFAULT_CODES)
        unreadable = self.read_findings(Category.UNREADABLE_ROW)
        unexpected = self.read_findings(Category.CELL_DIFFERS)
        wrong_totals = check_totals(self._scratch.query, self._daily.table)
        if first := next(itertools.chain(unreadable, unexpected, wrong_totals), None):
            raise InputError(f"{self._path}: {first.detail}")
        query = """SELECT type, code = '00', count(*), sum(amount) FROM file GROUP BY 1, 2 UNION ALL
            SELECT category, 1, count(*), sum(CAST(document AS TEXT) ->> 'acquirer_minor')
            FROM finding WHERE category != ? GROUP BY 1"""
        sums = list(self._scratch.query(query, Category.UNREAD_PART.value))
        return replace(self._input, warnings=self._warnings), sums

    def read_findings(self, category: Category) -> Iterator[Finding]:
        """Yield the findings of one category, after `compare`."""
        query = "SELECT document FROM finding WHERE category = ? ORDER BY rowid"
        decode = msgspec.json.Decoder(Finding).decode
        return (decode(document) for (document,) in self._scratch.query(query, category.value))

    def _store(self, finding: Finding) -> None:
        """Keep a finding, and add it to the total of its category."""
        total = self._totals[finding.category]
        total.count += 1
        total.acquirer_minor += finding.acquirer_minor
        total.ledger_minor += finding.ledger_minor
        document = msgspec.json.encode(finding)
        self._scratch.query("INSERT INTO finding VALUES (?, ?)", finding.category.value, document)

    def _list_differences(self) -> set[Category]:
        return {each for each, total in self._totals.items() if total.count and each.is_difference}

    def _read_file(self) -> Iterator[tuple[Any, ...]]:
        """Yield a `file` row for each message, and store the file's other rows."""
        for message in self._daily.read(self._store_other_row):
            self._accounts.read.file_minor += message[_AMOUNT_AT]
            yield message

    def _store_other_row(self, row: OtherRow | StatedTotal) -> None:
        """Keep a row of the file that is not compared, and count it unless it is a total."""
        if isinstance(row, StatedTotal):
            self._scratch.query(
                "INSERT INTO total VALUES (?, ?)", row.line, msgspec.json.encode(row)
            )
            return
        *cells, finding = row
        self._scratch.query("INSERT INTO other VALUES (?, ?, ?, ?, ?, ?, ?)", *cells)
        accounts, amount = self._accounts, abs(row.amount)
        if finding is None:
            accounts.read.add_row(amount)
            accounts.categories[Unlisted.FILTERED].add_row(amount)
        else:
            accounts.read.file_minor += amount
            accounts.categories[finding.category].add_row(amount)
            self._store(finding)

    def _store_breach(self, breach: Breach) -> None:
        """List a row that breaks a declaration. It is still compared and counted like any other."""
        row = Row(self._path, breach.line, breach.cells)
        if finding := read_other_row(row, Category.CELL_DIFFERS, breach.text).finding:
            self._store(finding)

    def _compare_cells(self, acquirer: str, traits: FileTraits) -> set[str]:
        """Apply the `compare` rules, and return the optional columns that were compared."""
        names = set(self._daily.table.mapping.compared)
        if not traits.compares_merchants:
            names.discard("merchant")
        for result in compare_cells(self._scratch.query, names, acquirer):
            if isinstance(result, Finding):
                self._store(result)
            else:
                names.remove(result)
                self._warnings.append(
                    f"{result} is not compared, because most rows do not have the ledger's"
                )
        return names | {"merchant"} if traits.compares_merchants else names

    def _require_messages(self) -> None:
        if self._scratch.ask("SELECT EXISTS (SELECT 1 FROM file)"):
            return
        if first := next(self.read_findings(Category.UNREADABLE_ROW), None):
            raise InputError(f"{self._path}: has no transaction that can be read: {first.detail}")
        others = ", only fees, payouts or chargebacks" if self._input.rows else ""
        raise InputError(
            f"{self._path}: has no transactions{others}, so there is nothing to compare"
        )

    def _complete_period(self, period: Period) -> Period:
        """Give a period that has neither dates nor a start the business dates of the file."""
        if period.business_dates or period.since_ms is not None:
            return period
        if "business_date" not in self._input.columns:
            raise InputError(f"{self._path}: has no business_date column; pass --date or --since")
        days = find_business_dates(self._scratch.query)
        if len(days) > DATES_MAX:
            raise InputError(f"{self._path}: has over {DATES_MAX:,} business dates; pass --since")
        return replace(period, business_dates=days)

    def _join_previous(self, period: Period, acquirer: str) -> Period:
        """Link the previous file's rows to the ledger's payments, and return that file's period."""
        ReferenceRestorer(self._scratch.query, "previous").restore()
        self._scratch.join_previous(period)
        return find_previous_period(self._scratch.query, period, acquirer)

    def _split_headings(self, also_compared: set[str]) -> tuple[list[str], list[str]]:
        """Return the headings that must match the ledger or a declaration, and all the others."""
        names = _COMPARED_COLUMNS | also_compared
        compared: list[str] = []
        others = [*self._input.ignored_columns, *self._input.ruled_columns]
        for name, heading in self._input.columns.items():
            (compared if name.removeprefix("minus ") in names else others).append(heading)
        declared = self._daily.table.declared
        compared += [each for each in others if each in declared]
        return compared, [each for each in others if each not in declared]

    def _choose_acquirer(self, given: str, configured: Collection[str], known: list[str]) -> str:
        in_ledger = (
            name for (name,) in self._scratch.query("SELECT DISTINCT acquirer FROM ledger")
        )
        names = sorted({*configured, *in_ledger} - {""})
        if not names:
            raise InputError("this cluster has no acquirers, and its ledger has no payment of one")
        if not given:
            if len(candidates := known or names) == 1:
                return candidates[0]
            cause = (
                f"has rows of {self._describe_owners()}"
                if known
                else "the ledger knows none of its RRNs"
            )
            raise InputError(f"{self._path}: {cause}; pass --acquirer {' or '.join(candidates)}")
        try:
            name = parse_choice(given, names)
        except InputError as problem:
            raise InputError(f"--acquirer: {problem}") from problem
        if known and name not in known:
            raise InputError(
                f"{self._path}: is not a file of {name}: it has rows of {self._describe_owners()}"
            )
        if len(known) > 1:
            self._warnings.append(
                f"the ledger has these rows under several acquirers: {self._describe_owners()}"
            )
        return name

    def _describe_owners(self) -> str:
        known = self._scratch.count_known_rows()
        return ", ".join(f"{name} ({rows:,})" for name, rows in known.items())

    def _store_payments(self, acquirer: str, traits: FileTraits) -> int:
        """Compare and count every payment, and store the findings. Return how many there are."""
        plain = self._scratch.match_plain_payments(acquirer, traits)
        self._accounts.categories[Unlisted.MATCHED].add(plain)
        payments = plain.file_rows
        for result, file, ledger in self._compare_payments(acquirer, traits):
            payments += 1
            if isinstance(result, Finding):
                self._accounts.add_payment(result.category, file, ledger)
                self._store(result)
            else:
                self._accounts.add_payment(result, file, ledger)
        return payments

    def _compare_payments(
        self, acquirer: str, traits: FileTraits
    ) -> Iterator[tuple[Finding | Unlisted, Sequence[FileRow], Sequence[LedgerRow]]]:
        """Yield the result for each payment that the file has or should have, with its rows.

        The result of an agreed payment is the reason why some of its records may have no row.
        """
        agreed = Unlisted.OMITTED if traits.omits else Unlisted.CANCELLED
        for payment, file, ledger, is_exact in self._scratch.read_payments(acquirer):
            if is_exact:
                previous = self._scratch.read_previous_rows(payment) if traits.previous else []
                finding = compare_across_cut_offs(payment, file, previous, ledger, traits)
                yield finding or (Unlisted.PREVIOUS_FILE if previous else agreed), file, ledger
            else:
                for finding, part in compare_unknown_number(payment, file, traits):
                    yield finding or agreed, part, ()
        for payment, row in self._scratch.read_unclear_rows():
            yield report_unclear_row(payment, row) or agreed, [row], ()

    def _count_other_records(self, acquirer: str, ledger: LedgerSide) -> None:
        tallies = self._accounts.categories
        self._accounts.read.add(ledger.read)
        tallies[Unlisted.OTHER_MERCHANT].add(ledger.other_merchants)
        query = """SELECT acquirer, count(*), sum(amount) FROM ledger
            WHERE is_covered AND code != '' AND acquirer != ? GROUP BY acquirer"""
        others = [
            (name, Tally(0, 0, *sums)) for name, *sums in self._scratch.query(query, acquirer)
        ]
        categories = {acquirer: Unlisted.DECLINED, "": Unlisted.NO_ACQUIRER}
        for name, tally in (*others, *ledger.without_effect.items()):
            tallies[categories.get(name, Unlisted.OTHER_ACQUIRER)].add(tally)

    def _check_coverage(self, acquirer: str, ledger: LedgerSide, *, is_known: bool) -> None:
        """Point out a comparison that could find nothing missing.

        Raises `InputError` unless it has found a certain difference anyway.
        """
        has_differences = bool(self._list_differences() - {Category.UNCLEAR_TIME})
        query = """SELECT EXISTS (SELECT 1 FROM ledger
            WHERE acquirer = ? AND is_covered AND NOT is_dismissed)"""
        if ledger.unknown_merchants:
            names = ", ".join(map(quote, sorted(ledger.unknown_merchants)))
            raise InputError(f"--merchant: the ledger has no card payment of {names} on any day")
        if not is_known:
            message = (
                "the ledger knows none of its RRNs; it is the file of another cluster, "
                "unless a restore or a forced failover has discarded all of these payments"
            )
            warning = f"the file may be the wrong one: {message}"
        elif not self._scratch.ask(query, acquirer):
            message = warning = (
                f"the ledger has no record of {acquirer} in the file's period, so nothing could "
                "be found missing: check --date, --since, --until, --merchant and business_date"
            )
        else:
            return
        if not has_differences:
            raise InputError(f"{self._path}: {message}")
        self._warnings.append(warning)

    def _warn_of_causes(self, acquirer: str, period: Period) -> None:
        """Point out what may explain the findings, and what this file alone cannot show."""
        differences = self._list_differences()
        if Category.ONLY_LEDGER in differences:
            self._warn_of_period(acquirer, period)
        if Category.DUPLICATE in differences:
            self._warn_of_copied_rows()
        if Category.MERCHANT_DIFFERS in differences:
            self._warnings.append(
                "if the acquirer has its own numbers for merchants, map them with "
                "--map value.merchant.NUMBER=ID, or pass --no-compare-merchants"
            )
        if Category.UNCLEAR_TIME in differences:
            self._warn_if_absent("processed_at", ", so the order of the rows is unknown")
        if Category.ONLY_ACQUIRER in differences:
            self._warn_if_absent("original_rrn", ", so follow-ups were found by their own RRN only")
        rows = self._accounts.categories[Unlisted.OUTSIDE_PERIOD].file_rows
        if rows and not self._has_previous:
            self._warnings.append(
                f"rows that match ledger records outside the period: {rows:,}. If the file of "
                "that period has them too, they took effect twice: --previous checks that"
            )

    def _warn_if_absent(self, column: str, consequence: str) -> None:
        if column not in self._input.columns:
            headings = list_headings(self._input.ruled_columns)
            rule = format_rule(f"column.{column}", "HEADING")
            advice = f". If it is one of {headings}, name it with {rule}" if headings else ""
            self._warnings.append(f"there is no {column} column{consequence}{advice}")

    def _warn_of_left_out(self, left_out: LeftOut) -> None:
        if left_out.approved_rows:
            self._warnings.append(
                "transactions that --map leaves out, although no response code declines them: "
                f"{left_out.approved_rows:,}, of {left_out.approved_minor:,} yen. "
                "They were not compared"
            )

    def _warn_of_copied_rows(self) -> None:
        if copies := self._scratch.count_copied_rows():
            self._warnings.append(
                f"rows that are identical to an earlier row: {copies:,}. If you have joined files "
                "that overlap, these are not duplicate charges"
            )

    def _warn_of_period(self, acquirer: str, period: Period) -> None:
        """Point out where the period, and not a loss, may explain what the file lacks."""
        if later := self._scratch.count_later_records(acquirer):
            self._warnings.append(
                f"ledger records newer than the file's last row: {later:,}. If the file was "
                "written before the day had ended, pass that time as --until"
            )
        if not self._has_previous and self._scratch.count_late_records(acquirer, period):
            self._warnings.append(
                "records of earlier business dates were settled during the period. If the file "
                "before this one has them, pass it as --previous"
            )
        if len(period.business_dates) > 1:
            self._warnings.append(
                "the file is expected to have all of several business dates. If it has only "
                "late rows of one, name the others with --date"
            )
        if merchants := self._scratch.count_absent_merchants(acquirer):
            self._warnings.append(
                f"merchants without any row in the file: {merchants:,}. If the file covers only "
                "some merchants, name them with --merchant"
            )
