"""What counts as an error, and the limit on errors that every run has without any option."""

from dataclasses import replace

import msgspec
import pytest

from loadtest.client.history import Result, Unsent, gathered
from loadtest.client.services import DECLINE_MEMO, Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.intentions import with_intentions
from loadtest.drills.verdict.measurement import measure_resumption_ms
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.customers import Conditions, Impact, measure_impact
from loadtest.evidence.events import Injected
from loadtest.evidence.metrics import tally
from loadtest.evidence.outcomes import ErrorKind
from loadtest.evidence.ruling import Ruling
from loadtest.verdicts.metrics import Metric
from tests.loadtest.drills.test_acquirer_metrics import evidence_of
from tests.loadtest.invented_runs import (
    judge_checked_load,
    judge_drill,
    judge_history,
    list_lines,
    list_misses,
    sales,
    with_refunds,
)
from tests.loadtest.own_system.simulated import system_file

TIMED_OUT = {"has_timed_out": True}
REFUSED = {"result": Result.REFUSED}
DECLINED = {"result": Result.DECLINED, "response_code": "51"}
UNDECIDED = {"result": Result.DECLINED, "response_code": "91"}
NOT_OFFERED = REFUSED | {"record": {"code": "FAILED_PRECONDITION", "reason": "SERVICE_NOT_OFFERED"}}
IN_WINDOW = REFUSED | {"record": {"code": "FAILED_PRECONDITION", "reason": "SERVICE_RESTRICTED"}}
TEST_CARD = {"request": {"card_token": "tok-NOFUNDS51"}}
EXPECTED = {"request": {"memo": DECLINE_MEMO}}
FIVE = range(5, 55, 10)
TOO_MANY = [(Metric.ERROR_PERCENT, "")]


def find_check(result, metric):
    return next(check for check in result.measured_checks if check.key == (metric, ""))


@pytest.mark.parametrize(
    ("changes", "kind"),
    [
        (TIMED_OUT, ErrorKind.TIMED_OUT),
        ({"result": Result.REVERSED}, ErrorKind.TIMED_OUT),
        (REFUSED, ErrorKind.REFUSED),
        (NOT_OFFERED, ErrorKind.REFUSED),
        (REFUSED | EXPECTED, ErrorKind.REFUSED),
        (DECLINED, ErrorKind.DECLINED),
        (UNDECIDED, ErrorKind.UNDECIDED),
        (UNDECIDED | TEST_CARD, ErrorKind.UNDECIDED),
    ],
)
def test_one_percent_of_errors_passes_and_two_fail(changes, kind):
    assert judge_checked_load(sales([5], **changes)).ruling is Ruling.PASS
    result = judge_checked_load(sales([5, 50], **changes))
    assert (result.figures.error_counts, list_misses(result)) == ({kind: 2}, TOO_MANY)
    assert find_check(result, Metric.ERROR_PERCENT).value == 2


def test_errors_of_different_kinds_add_up():
    requests = sales([5], **REFUSED)
    requests[50] = replace(requests[50], **DECLINED)
    assert list_misses(judge_checked_load(requests)) == TOO_MANY


@pytest.mark.parametrize("changes", [IN_WINDOW, DECLINED | TEST_CARD, DECLINED | EXPECTED])
def test_intended_refusals_and_declines_are_no_errors_and_no_downtime(changes):
    result = judge_checked_load(sales(range(50, 100), **changes), "--max-downtime-ms=100")
    assert (result.ruling, result.figures.errors, result.total.errors) == (Ruling.PASS, 0, 0)


@pytest.mark.parametrize(
    ("changes", "limit", "metric"),
    [
        (REFUSED, "max_refused", Metric.REFUSED),
        (REFUSED, "refused_percent", Metric.REFUSED_PERCENT),
        (TIMED_OUT, "failed", Metric.TIMEOUTS),
        (UNDECIDED, "undecided_percent", Metric.UNDECIDED_PERCENT),
        (DECLINED, "max_declined_percent", Metric.DECLINED_PERCENT),
    ],
)
def test_kind_with_its_own_limit_leaves_the_default(changes, limit, metric):
    requests = sales(FIVE, **changes)
    assert judge_checked_load(requests, f"--limit={limit}=5").ruling is Ruling.PASS
    assert list_misses(judge_checked_load(requests, f"--limit={limit}=4")) == [(metric, "")]
    others = sales(FIVE, **(DECLINED if changes is REFUSED else REFUSED))
    assert list_misses(judge_checked_load(others, f"--limit={limit}=5")) == TOO_MANY


def test_limit_on_the_declines_of_a_type_allows_only_those():
    requests = with_refunds(**DECLINED)
    assert (
        list_misses(judge_checked_load(requests, "--limit=refund.max_declined_percent=100")) == []
    )
    result = judge_checked_load(requests, "--limit=sale.max_declined_percent=100")
    assert list_misses(result) == TOO_MANY


@pytest.mark.parametrize("limit", ["max_unsent", "unserved"])
def test_one_unsent_request_fails_unless_it_is_allowed(limit):
    result = judge_checked_load(sales(), extra=[Unsent("T0", 1)])
    assert list_misses(result) == [(Metric.UNSENT, "")]
    result = judge_checked_load(sales(), f"--limit={limit}=5", extra=[Unsent("T0", 5)])
    assert result.ruling is Ruling.PASS


@pytest.mark.parametrize(
    ("decline_rate", "changes", "errors"),
    [(0.2, DECLINED, 0), (0.01, DECLINED, 20), (0, DECLINED, 20), (0.2, UNDECIDED, 20)],
)
def test_acquirer_may_decline_as_often_as_its_topology_says(decline_rate, changes, errors):
    history = gathered(list_lines(sales(range(0, 100, 5), **changes)))
    acquirer = AcquirerBooks("cards", ("CREDIT",), decline_rate=decline_rate)
    result = judge_history(history, Thresholds(), (acquirer,))
    assert (result.figures.errors, list_misses(result)) == (errors, TOO_MANY if errors else [])


@pytest.mark.parametrize(("services", "errors"), [(6, 0), (7, 5)])
def test_drill_that_allows_fewer_services_allows_their_refusals(services, errors):
    result = judge_drill(sales(FIVE, **NOT_OFFERED), f"services = {services}")
    assert result.figures.errors == errors


def test_run_that_ends_in_an_outage_fails_although_its_errors_are_allowed():
    limit = "--max-error-percent=5"
    assert judge_checked_load(sales(range(50, 55), **REFUSED), limit).ruling is Ruling.PASS
    result = judge_checked_load(sales(range(95, 100), **REFUSED), limit)
    assert list_misses(result) == [(Metric.FINAL_OUTAGES, "")]


@pytest.mark.parametrize(("last", "is_outage"), [(1, False), (5, True)])
def test_last_payments_that_were_reversed_are_an_outage_unless_chance_explains_them(
    last, is_outage
):
    requests = sales(range(100 - last, 100), result=Result.REVERSED)
    misses = list_misses(judge_drill(requests, "failed = 5"))
    assert misses == ([(Metric.FINAL_OUTAGES, "")] if is_outage else [])


@pytest.mark.parametrize(("target", "errors"), [("cards", 1), ("a1", 2)])
def test_decline_with_any_code_is_provoked_only_by_a_fault_on_its_own_acquirer(target, errors):
    evidence = evidence_of(*((Service.CREDIT, ms, ms + 5, "90") for ms in (5_000, 11_000)))
    logged = [Injected(0, "acquirer-cutover", (target,), at_ms=10_000)]
    history = with_intentions(evidence.history, Thresholds(), logged, evidence.acquirers)
    assert sum(tally(history).error_counts.values()) == errors


@pytest.mark.parametrize(("limit_ms", "affected"), [(2_000, 2), (5_000, 0)])
def test_wait_beyond_the_downtime_limit_is_an_outage_whatever_the_timeout(
    monkeypatch, limit_ms, affected
):
    monkeypatch.setattr("loadtest.evidence.customers.terminal_number", lambda name: int(name[1:]))
    history = gathered(list_lines(sales((40, 44), wait_ms=4_000)))
    system = msgspec.structs.replace(system_file(), timeout_s=10)
    impact = measure_impact(history, Conditions(system=system, downtime_limit_ms=limit_ms))
    assert (impact.affected, impact.outage_ms > limit_ms) == (affected, bool(affected))


@pytest.mark.parametrize(
    ("outage_ms", "is_ongoing", "resumed_ms"),
    [(0, False, 20), (8_000, False, 4_000), (8_000, True, None)],
)
def test_payments_have_resumed_only_when_a_partial_outage_is_over(
    outage_ms, is_ongoing, resumed_ms
):
    counts = {"customers": 100, "affected": 9, "turned_away": 9}
    impact = Impact(**counts, outage_ms=outage_ms, outage_at_ms=1_000, outage_ongoing=is_ongoing)
    assert measure_resumption_ms(gathered(list_lines(sales())), 5_000, impact) == resumed_ms
