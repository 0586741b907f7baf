"""Writes the result of a reconciliation as text, JSON or CSV, without holding all its findings."""

import csv
from collections.abc import Callable, Iterator
from itertools import islice
from typing import IO, Final

import msgspec

from deploy.inputs.spreadsheet import as_text
from deploy.inputs.tables.header import list_headings
from deploy.inputs.values import quote
from deploy.japan_time import format_jst
from deploy.plurals import count_of
from deploy.reconciliation.accounts import Accounts, Tally, Unlisted
from deploy.reconciliation.comparison import Summary
from deploy.reconciliation.model import Category, Finding, Period
from deploy.text_table import align_columns

FORMAT: Final = 1
SHOWN_PER_CATEGORY: Final = 20

_TITLES: Final = {
    Category.CHARGED_WITHOUT_SALE: "Charged without a sale",
    Category.ONLY_ACQUIRER: "Follow-ups that only the acquirer has",
    Category.ONLY_LEDGER: "Only in the ledger",
    Category.NEVER_SENT: "Approved without the acquirer, and never sent to it",
    Category.AMOUNT_DIFFERS: "Amounts differ",
    Category.MERCHANT_DIFFERS: "Booked for another merchant",
    Category.DUPLICATE: "Duplicates",
    Category.UNCLEAR_RRN: "RRNs that a spreadsheet made ambiguous (use the original file)",
    Category.UNCLEAR_TIME: "Undecided without exact times or the previous file (see --previous)",
    Category.MAY_BE_ARCHIVED: "Perhaps archived (see `kessai backup archive export`)",
    Category.HELD: "Rejected by the acquirer (see `kessai acquirer held`)",
    Category.DISMISSED: "Rejected and dismissed (see `kessai acquirer held --history`)",
    Category.CHARGEBACK: "Chargebacks",
    Category.UNREADABLE_ROW: "Rows that could not be read",
    Category.UNREAD_PART: "Parts of the file that could hide a difference",
    Category.TOTAL_DIFFERS: "Totals that the file's rows do not add up to (it may be incomplete)",
    Category.CELL_DIFFERS: "Rows that break a rule of the mapping",
    Category.NOT_DELIVERED: "Not yet delivered or decided (not differences)",
    Category.FEE_OR_PAYOUT: "Fees and payouts (not differences)",
    Category.AT_CUT_OFF: "Left open at a cut-off (not differences; --previous settles them)",
}
_PROBLEMS: Final = {
    Category.CHARGEBACK: "chargeback",
    Category.UNREADABLE_ROW: "unreadable row",
    Category.UNREAD_PART: "unread part",
    Category.TOTAL_DIFFERS: "wrong total",
    Category.CELL_DIFFERS: "unexpected row",
}
_ACCOUNT_HEADINGS: Final = ("Accounted for", "file rows", "yen", "ledger records", "yen")

ReadFindings = Callable[[Category], Iterator[Finding]]


def format_text(summary: Summary, read_findings: ReadFindings) -> Iterator[str]:
    """Yield the lines of a report for people: the conclusion, the first findings, and the proof.

    The conclusion is also the last line, because scripts read it in both places.
    """
    conclusion = f"{_describe_result(summary)} {_describe_columns(summary)}"
    yield conclusion
    for category, total in summary.totals.items():
        if not total.count:
            continue
        yield ""
        amounts = {
            "payment": (
                f", charged net of refunds: {total.acquirer_minor:,} yen at the acquirer, "
                f"{total.ledger_minor:,} in the ledger"
            ),
            "row": f", {total.acquirer_minor:,} yen",
        }
        count = count_of(total.count, category.noun)
        yield f"{_TITLES[category]}: {count}{amounts.get(category.noun, '')}"
        for each in islice(read_findings(category), SHOWN_PER_CATEGORY):
            rrn = each.rrn if each.is_rrn_exact else f"{each.rrn} (as a number)"
            terminal = each.terminal if each.terminal.isprintable() else repr(each.terminal)
            yield "  " + "  ".join(filter(None, (rrn, terminal, each.detail)))
        if total.count > SHOWN_PER_CATEGORY:
            yield f"  ... and {total.count - SHOWN_PER_CATEGORY:,} more; --csv or --json lists all"
    yield ""
    yield from _format_accounts(summary.accounts)
    yield ""
    yield from _describe_inputs(summary)
    yield ""
    yield conclusion


def _describe_result(summary: Summary) -> str:
    counts = {category: total.count for category, total in summary.totals.items()}
    different = sum(n for c, n in counts.items() if c.is_difference and c.noun == "payment")
    payments = count_of(summary.payments, "payment")
    problems = ", ".join(count_of(counts[c], noun) for c, noun in _PROBLEMS.items() if counts[c])
    if summary.agrees:
        parts = [f"No differences in {payments}"]
    elif different:
        parts = [f"Differences in {different:,} of {payments}", problems]
    else:
        parts = [f"Differences: the file has {problems}", f"{payments} compared"]
    if undecided := counts[Category.UNCLEAR_RRN] + counts[Category.UNCLEAR_TIME]:
        parts[0] += f", of which {undecided:,} cannot be decided from this file"
    if archived := counts[Category.MAY_BE_ARCHIVED]:
        parts.append(f"{archived:,} of them cannot be decided without the archive")
    if waiting := counts[Category.NOT_DELIVERED]:
        parts.append(f"{waiting:,} not yet delivered or decided")
    if left_open := counts[Category.AT_CUT_OFF]:
        parts.append(f"{left_open:,} left open at a cut-off, which only --previous can decide")
    if (left_out := summary.left_out).rows:
        parts.append(f"{count_of(left_out.rows, 'row')} left out by --map")
    if left_out.approved_rows:
        yen = f" ({left_out.approved_minor:,} yen)" if left_out.approved_minor else ""
        parts[-1] += f" and not compared, of which {left_out.approved_rows:,} may be approved{yen}"
    return "; ".join(filter(None, parts)) + "."


def _describe_columns(summary: Summary) -> str:
    compared = ", ".join(map(quote, summary.compared_columns))
    parts = (each.place for each in summary.input.unread if not each.may_hold_rows)
    others = ", ".join((*map(quote, summary.uncompared_columns), *parts))
    return f"Compared: {compared}. Not compared: {others or 'none'}."


def _format_accounts(accounts: Accounts) -> Iterator[str]:
    tallies = [
        (name, tally)
        for name, tally in accounts.categories.items()
        if tally != Tally() or name == Unlisted.MATCHED
    ]
    rows: list[tuple[str, ...]] = [_ACCOUNT_HEADINGS]
    for name, tally in (*tallies, ("total, as read", accounts.read)):
        rows.append((f"  {name}", *(f"{each:,}" for each in msgspec.structs.astuple(tally))))
    yield from align_columns(rows, right=True)


def _describe_inputs(summary: Summary) -> Iterator[str]:
    rows, columns, *others = summary.input.describe()
    yield f"File:     {rows}"
    yield from (f"          {each}" for each in (columns, *others))
    if summary.checked_totals:
        right = summary.checked_totals - summary.totals[Category.TOTAL_DIFFERS].count
        yield f"          its own totals: {right:,} of {summary.checked_totals:,} add up"
    yield f"Acquirer: {summary.acquirer}"
    yield f"Period:   {_describe_period(summary.period)}"
    yield f"Ledger:   {summary.ledger_node} at index {summary.ledger_index:,}"


def format_json(summary: Summary, read_findings: ReadFindings) -> Iterator[str]:
    """Yield the lines of one JSON document: the summary's keys, and all `findings`."""
    head = msgspec.json.encode({"format": FORMAT, **msgspec.structs.asdict(summary)})
    yield msgspec.json.format(head, indent=2).decode().removesuffix("\n}") + ',\n  "findings": ['
    left = sum(total.count for total in summary.totals.values())
    for category in Category:
        for finding in read_findings(category):
            left -= 1
            yield f"    {msgspec.json.encode(finding).decode()}{',' if left else ''}"
    yield "  ]\n}"


def write_csv(file: IO[str], read_findings: ReadFindings) -> None:
    """Write a header and one row per finding. The byte order mark is for Excel."""
    file.write("\ufeff")
    writer = csv.writer(file)
    writer.writerow(Finding.__struct_fields__)
    for category in Category:
        for finding in read_findings(category):
            cells = msgspec.structs.astuple(finding)
            writer.writerow(as_text(each) if isinstance(each, str) else each for each in cells)


def _describe_period(period: Period) -> str:
    days = [
        f"{day // 10_000}-{day // 100 % 100:02}-{day % 100:02}" for day in period.business_dates
    ]
    parts = [f"business date{'s' if len(days) > 1 else ''} {', '.join(days)}"] if days else []
    for word, at_ms in (("since", period.since_ms), ("until", period.until_ms)):
        if at_ms is not None:
            parts.append(f"{word} {format_jst(at_ms)} JST")
    if period.merchants:
        parts.append(f"only {list_headings(period.merchants)}")
    return ", ".join(parts)
