"""The conclusion of a later listing, for the terminal and for its row in a report."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from deploy.inputs.tables.summary import count_of
from loadtest.checkers import Harm, Verdict, harm_of
from loadtest.evidence import bundle
from loadtest.evidence.ruling import Ruling
from loadtest.reports.model import ListingRow
from loadtest.runs.own_system.later_listing import LaterListing
from loadtest.runs.seal import VERDICT
from loadtest.verdicts.loss_text import describe_losses
from loadtest.verdicts.text import OTHER_HARMS, count_other_harms

_OF_ACCOUNTS: Final = (Harm.OVERDRAFT, Harm.WRONG_BALANCE)


def read_row(folder: Path) -> ListingRow:
    """Read a later listing for a report. Raises `EvidenceError`."""
    result = bundle.read_json(folder / VERDICT, LaterListing)
    started_at = bundle.read_manifest(folder).started_at
    altered = tuple(bundle.altered(folder))
    name = folder.resolve().name
    return ListingRow(name, started_at, result.ruling, conclude(result), altered, result.claims)


def conclude(result: LaterListing) -> str:
    """State a later listing's result in a few sentences."""
    system, run, findings = result.system, result.run, result.findings
    if result.has_found_nothing:
        return f"{system} has none of the payments of {run}. Is it the wrong system?"
    if result.ruling is Ruling.INCONCLUSIVE:
        unknown = next(each for each in findings if each.verdict is Verdict.UNKNOWN)
        return f"No verdict on {run}: {(*unknown.notes, *unknown.problems)[0]}."
    of_all = (e for e in findings if harm_of(e.checker) in (Harm.DUPLICATE, Harm.DUPLICATE_REFUND))
    payments = count_of(sum(each.looked_at for each in of_all), "payment")
    sentences = [f"{system} has the right charge for each of the {payments} of {run}."]
    if result.ruling is Ruling.FAIL:
        wrong = sum(e.affected for e in findings if harm_of(e.checker) not in _OF_ACCOUNTS)
        if wrong:
            sentences = [f"{system} has the wrong charge for {wrong:,} of the {payments} of {run}."]
        sentences += (each.en for each in describe_losses(result.losses))
        harms = count_other_harms(findings)
        sentences += (
            f"{OTHER_HARMS[harm].en.capitalize()}: {harms[harm]:,}."
            for harm in (Harm.EXCESS_REFUND, Harm.EXCESS_CAPTURE, *_OF_ACCOUNTS)
            if harms.get(harm)
        )
    if result.wrong_in_run or (result.wrong_in_run == 0 and result.ruling is Ruling.FAIL):
        sentences.append(f"The run itself found {result.wrong_in_run or 'none'} wrong.")
    if result.listing.strangers and any(loss.is_short for loss in result.losses):
        sentences.append("`charges` ignores its prefix, so check that it reads every page.")
    return " ".join(sentences)
