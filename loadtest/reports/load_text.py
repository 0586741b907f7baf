"""The conclusion of a load test, and the lines above it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from deploy.bilingual import BilingualText, same
from loadtest.evidence.losses import WRONG_PAYMENTS
from loadtest.evidence.ruling import Ruling
from loadtest.reports.verdict_text import list_stories
from loadtest.verdicts.checks import MeasuredCheck, Metric, Status
from loadtest.verdicts.conclusion import conclude, describe_error, describe_harms, describe_service
from loadtest.verdicts.customer_text import describe_affected, describe_exercised
from loadtest.verdicts.harms import count_harms
from loadtest.verdicts.loss_text import describe_loss
from loadtest.verdicts.text import describe_check, label_check
from loadtest.verdicts.words import phrase

if TYPE_CHECKING:
    from loadtest.gate.result import LoadResult


def conclude_load_test(result: LoadResult) -> BilingualText:
    """Return what follows the ruling; nothing if a healthy cluster has passed."""
    remarks = "; ".join(filter(None, (result.advice, result.degradation)))
    if result.ruling is not Ruling.FAIL:
        return same("; ".join(filter(None, (result.reason or _describe_pass(result), remarks))))
    missed = [e for e in result.measured_checks if e.status is Status.MISSED]
    labels = [label_check(check) for check in missed if check.metric is not Metric.VIOLATIONS]
    if not missed:  # evidence before format 6
        labels = [check.name for check in result.checks if check.ruling is Ruling.FAIL]
    others = list(describe_service(missed, result.figures, result.impact))
    if any(check.metric is Metric.SCENARIO_ERRORS for check in missed):
        others.insert(0, phrase("scenario_failed"))
    if labels:
        others.append(phrase("missed_limits" if labels[1:] else "missed_limit", ", ".join(labels)))
    facts = [describe_harms(result.findings, result.losses), *others[:1]]
    if remarks:
        facts.append(same(remarks))
    return conclude(facts, result.errors)


def _describe_pass(result: LoadResult) -> str:
    if result.listing is None:
        return ""
    text = "0 lost payments and 0 duplicate charges"
    if result.listing.problem:
        text = f"the charges were not checked ({result.listing.problem})"
    if result.impact and result.impact.affected:
        text += f"; {describe_affected(result.impact, result.figures.longest_gap_ms).en}"
    return text


def describe_load_check(result: LoadResult, check: MeasuredCheck) -> str:
    """Format a check for the screen, under the names of the harms that it has found."""
    findings = [each for each in result.findings if each.checker == check.subject]
    names = [harm.label.en for harm in count_harms(findings, result.losses) if harm.count]
    return describe_check(check, " and ".join(names) or label_check(check))


def list_load_details(result: LoadResult) -> Iterator[str]:
    """Yield the lines about the customers, errors and wrong payments of a user's own system."""
    if impact := result.impact:
        yield describe_affected(impact, result.figures.longest_gap_ms).en
        yield f"exercised: {describe_exercised(impact, result.figures.repeats).en}"
    yield from (describe_error(error).en for error in result.errors)
    yield from (describe_loss(loss).en for loss in result.losses)
    yield from (story.en for story in list_stories(result.examples))
    if result.examples:
        yield f"{WRONG_PAYMENTS} in the evidence has each one"
