"""Writes the result of a reconciliation as text, JSON or CSV, without holding all its findings."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import islice
from typing import IO, Final

import msgspec

from deploy.acquirer.reconcile import Period, Summary
from deploy.acquirer.reconcile_rules import Category, Finding
from deploy.inputs.spreadsheet import as_text
from deploy.inputs.summary import count_of
from kessai_wire.values import JST

FORMAT: Final = 1
SHOWN_PER_CATEGORY: Final = 20

_TITLES: Final = {
    Category.CHARGED_WITHOUT_SALE: "Charged without a sale",
    Category.ONLY_ACQUIRER: "Follow-ups that only the acquirer has",
    Category.ONLY_LEDGER: "Only in the ledger",
    Category.AMOUNT_DIFFERS: "Amounts differ",
    Category.DUPLICATE: "Duplicates",
    Category.UNCLEAR_RRN: "RRNs that a spreadsheet made ambiguous (use the original file)",
    Category.HELD: "Rejected by the acquirer (see `kessai acquirer held`)",
    Category.NOT_DELIVERED: "Not yet delivered or decided (not differences)",
}

ReadFindings = Callable[[Category], Iterator[Finding]]


def format_text(summary: Summary, read_findings: ReadFindings) -> Iterator[str]:
    """Yield the lines of a report for people, with the first findings of each category."""
    yield f"File:     {summary.input.describe()[0]}"
    yield f"Acquirer: {summary.acquirer}"
    yield f"Period:   {_describe_period(summary.period)}"
    yield f"Ledger:   {summary.ledger_node} at index {summary.ledger_index:,}"
    for category, total in summary.totals.items():
        if not total.count:
            continue
        yield ""
        yield (
            f"{_TITLES[category]}: {count_of(total.count, 'payment')}, "
            f"{total.acquirer_minor:,} yen at the acquirer, {total.ledger_minor:,} in the ledger"
        )
        for each in islice(read_findings(category), SHOWN_PER_CATEGORY):
            rrn = each.rrn if each.is_rrn_exact else f"{each.rrn} (as a number)"
            terminal = each.terminal if each.terminal.isprintable() else repr(each.terminal)
            yield "  " + "  ".join(filter(None, (rrn, terminal, each.detail)))
        if total.count > SHOWN_PER_CATEGORY:
            yield f"  ... and {total.count - SHOWN_PER_CATEGORY:,} more; --csv or --json lists all"
    waiting = summary.totals[Category.NOT_DELIVERED].count
    different = sum(total.count for total in summary.totals.values()) - waiting
    payments = count_of(summary.payments, "payment")
    result = (
        f"No differences in {payments}"
        if summary.agrees
        else f"Differences in {different:,} of {payments}"
    )
    yield ""
    yield result + (f"; {waiting:,} not yet delivered or decided." if waiting else ".")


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
    """Describe which ledger records the file was expected to have."""
    days = [
        f"{day // 10_000}-{day // 100 % 100:02}-{day % 100:02}" for day in period.business_dates
    ]
    parts = [f"business date{'s' * (len(days) > 1)} {', '.join(days)}"] if days else []
    for word, at_ms in (("since", period.since_ms), ("until", period.until_ms)):
        if at_ms is not None:
            parts.append(
                f"{word} {datetime.fromtimestamp(at_ms / 1000, JST):%Y-%m-%d %H:%M:%S} JST"
            )
    return ", ".join(parts)
