"""A result's rows, stories and advice claim only what the evidence shows."""

import json
import shutil
from dataclasses import replace

import pytest

from kessai_client.records import SentCall
from loadtest.drills.verdict import record
from loadtest.evidence.charges import Balance, Kind
from loadtest.evidence.operations import OperationResult, State
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.situations import Situation
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.conclusion import describe_service
from loadtest.reports.cutover import compare_systems
from loadtest.reports.later_listing import read_row
from loadtest.reports.rehearsal import summarise_rehearsal
from loadtest.verdicts.causes import find_cause
from loadtest.verdicts.checks import Status, compare
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.stories import tell_charge, tell_payment
from tests.loadtest.verdicts.archives import unpack

CUTOVER = OperationResult("cutover", State.DONE, 1000.0, 3.0, lost=0, duplicate=0)
ROLLBACK = replace(CUTOVER, name="rollback")


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return unpack("8", tmp_path_factory.mktemp("runs"))


@pytest.fixture(scope="module")
def rehearsal(runs):
    """Its cutover lost ten payments, and its rollback none."""
    return record.read(runs / "own-rehearsal")


def report_with(evidence, *operations, **changes):
    verdict = replace(evidence.verdict, operations=operations, **changes)
    return build(replace(evidence, verdict=verdict))


def passed(evidence, *operations):
    return report_with(evidence, *operations, ruling=Ruling.PASS, losses=())


def board(report, *listings):
    comparison = replace(compare_systems([report]), listings=listings)
    return {row.step: row for row in summarise_rehearsal(comparison).rows}


def test_listing_of_another_system_does_not_pass_earlier_payments(rehearsal, runs, tmp_path):
    folder = shutil.copytree(runs / "own-listing", tmp_path / "listing")
    path = folder / "verdict.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"system": "only_the_old_one"}))
    listing = replace(read_row(folder), ruling=Ruling.PASS, altered=())
    assert board(passed(rehearsal, CUTOVER), listing)["earlier_payments"].ruling is not Ruling.PASS


def test_listing_after_an_unfinished_rollback_does_not_pass_earlier_payments(rehearsal, runs):
    report = report_with(rehearsal, CUTOVER, replace(ROLLBACK, state=State.UNFINISHED))
    listing = replace(read_row(runs / "own-listing"), ruling=Ruling.PASS)
    assert board(report, listing)["earlier_payments"].ruling is not Ruling.PASS


def test_later_loss_of_the_cutovers_own_payments_fails_a_row(rehearsal, runs):
    report = passed(rehearsal, CUTOVER)
    lost = read_row(runs / "own-listing")
    lost = replace(lost, run=report.folder, run_started_at=report.manifest.started_at)
    assert Ruling.FAIL in [row.ruling for row in board(report, lost).values()]


def test_loss_of_earlier_payments_after_the_rollback_fails_a_row(rehearsal, runs):
    rows = board(passed(rehearsal, CUTOVER, ROLLBACK), read_row(runs / "own-listing"))
    assert Ruling.FAIL in [row.ruling for row in rows.values()]


def test_cutover_that_never_started_does_not_pass_by_its_preparation(rehearsal):
    report = report_with(
        rehearsal,
        replace(CUTOVER, name="copy"),
        replace(ROLLBACK, lost=10),
        OperationResult("cutover", State.NOT_STARTED),
    )
    assert board(report)["cutover"].ruling is not Ruling.PASS


def test_rollback_that_doubles_payments_has_rehearsed_them(rehearsal):
    rows = board(report_with(rehearsal, CUTOVER, replace(ROLLBACK, duplicate=5)))
    assert rows["later_payments"].ruling is Ruling.FAIL


def test_slow_rollback_is_not_blamed_for_what_the_cutover_lost(rehearsal):
    slow = replace(ROLLBACK, downtime_ms=90_000.0)
    rows = board(report_with(rehearsal, replace(CUTOVER, lost=10), slow))
    assert "lost" not in rows["rollback"].text.en


def test_users_text_stays_text_on_the_board(rehearsal):
    text = "<u>{0}{x}"
    comparison = replace(
        compare_systems([passed(rehearsal, replace(CUTOVER, name=text))]), note=text
    )
    html = page.html(replace(comparison, rehearsal=summarise_rehearsal(comparison, f"{text}2")))
    assert ("<u>" in html, "&lt;u&gt;{0}{x}" in html) == (False, True)


@pytest.mark.parametrize("name", ["own-outage", "own-rehearsal", "own-retries"])
def test_evidence_of_format_8_has_a_page(runs, name):
    comparison = compare_systems([build(record.read(runs / name))])
    assert page.html(replace(comparison, rehearsal=summarise_rehearsal(comparison)))


def test_retried_payment_of_format_8_was_not_sent_once(runs):
    evidence = record.read(runs / "own-retries")
    retried = {balance.id for balance, _ in evidence.wrong if balance.attempts > 1}
    stories = [each.story.en for each in evidence.examples if each.id in retried]
    assert stories
    assert [story for story in stories if "sent once" in story] == []


def test_story_does_not_call_a_sale_reversed_if_its_reversal_failed():
    calls = SentCall("pay", False, 0, 5, "timeout"), SentCall("reverse", False, 6, 9, "OSError")
    assert "was reversed" not in tell_payment(Balance("a", "unknown", 0, [100]), calls).en


def test_refund_that_was_booked_as_a_charge_is_no_negative_refund():
    refund = Balance("a", "approved", -100, [100], Kind.REFUND, 100)
    assert "refunded -100" not in tell_charge(refund).en


@pytest.mark.parametrize("booked", [[], [99]])
def test_expired_keys_are_not_blamed_for_a_charge_that_has_shrunk(booked):
    balance = Balance("a", "approved", 100, booked, amount=100, was_repeated=True)
    assert find_cause(Situation.LOST_REPLY, [balance], is_retry_declined=False) == ""


def test_endless_outage_of_some_customers_is_not_told_as_that_of_all(rehearsal):
    figures = replace(rehearsal.verdict.figures, longest_gap_ms=6000.0, downtime_ongoing=False)
    impact = replace(rehearsal.verdict.impact, outage_ms=70_000.0, outage_ongoing=True)
    checks = compare(Metric.DOWNTIME, 6000, 5000), compare(Metric.OUTAGE, 70_000, 5000)
    assert {check.status for check in checks} == {Status.MISSED}
    assert "customers could not pay" in next(describe_service(checks, figures, impact)).en
