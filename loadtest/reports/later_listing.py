"""The conclusion of a later listing, for the terminal and for its row in a report."""

from datetime import datetime
from pathlib import Path

from deploy.bilingual import BilingualText
from loadtest.checkers import Harm, Verdict
from loadtest.client.request import JST
from loadtest.evidence import bundle
from loadtest.evidence.ruling import Ruling
from loadtest.own_system.books.later_listing import LaterListing
from loadtest.reports.conclusion import conclude, describe_harms
from loadtest.reports.model import ListingRow
from loadtest.reports.words import filled, word
from loadtest.runs.seal import VERDICT
from loadtest.verdicts.claims import count_judged


def read_row(folder: Path) -> ListingRow:
    """Read a later listing for a report. Raises `EvidenceError`."""
    result = bundle.read_json(folder / VERDICT, LaterListing)
    started_at = bundle.read_manifest(folder).started_at
    altered = tuple(bundle.altered(folder))
    name = folder.resolve().name
    en, ja = describe_listing(result)
    return ListingRow(
        name,
        started_at,
        result.ruling,
        en,
        altered,
        result.claims,
        conclusion_ja=ja,
        system=result.system,
        run=result.run,
        run_started_at=result.run_started_at or _read_time(result.run),
        examples=result.examples,
    )


def _read_time(run: str) -> str:
    """Return the start in a run's name, which is all that a listing of format 8 has."""
    try:
        return datetime.strptime(run[:15], "%Y%m%d-%H%M%S").replace(tzinfo=JST).isoformat()
    except ValueError:
        return ""


def describe_listing(result: LaterListing) -> BilingualText:
    """Conclude a later listing in one or two sentences."""
    system, run, findings = result.system, result.run, result.findings
    if result.ruling is Ruling.INCONCLUSIVE:
        unknown = next(each for each in findings if each.verdict is Verdict.UNKNOWN)
        return filled("listing_unclear", run, (*unknown.notes, *unknown.problems)[0])
    if result.has_found_nothing:
        return filled("listing_empty", system, count_judged(findings, Harm.LOST, Harm.LOST_REFUND))
    payments = count_judged(findings, Harm.DUPLICATE, Harm.DUPLICATE_REFUND)
    facts = [
        describe_harms(findings, result.losses) or filled("listing_right", system, payments, run)
    ]
    ignores_prefix = result.listing.ignores_prefix or result.listing.strangers
    if ignores_prefix and any(loss.is_short for loss in result.losses):
        facts.append(word("listing_paged"))
    if result.wrong_in_run or (result.wrong_in_run == 0 and result.ruling is Ruling.FAIL):
        facts.append(filled("listing_in_run", result.wrong_in_run or BilingualText("none", "0")))
    return conclude(facts, ())
