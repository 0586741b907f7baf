"""Metrics computed from histories, and the drill verdict that follows from them."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from loadtest.checkers import Finding, Verdict, run_checkers
from loadtest.client.history import (
    History,
    Intent,
    Mark,
    Reply,
    Result,
    ResultRecord,
    Stall,
    Unsent,
    gathered,
)
from loadtest.client.request import Request, Type
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.intentions import with_intentions
from loadtest.drills.verdict.request_rows import describe_responses
from loadtest.drills.verdict.result import (
    RunResult,
    RunSummary,
    compute_verdict,
    summarise_events,
)
from loadtest.evidence import bundle
from loadtest.evidence.events import AnyEvent, Healed, Injected, Steady
from loadtest.evidence.metrics import Figures, measure
from loadtest.evidence.ruling import Ruling, worst
from tests.loadtest import sample_evidence


def history_of(*results: ResultRecord, unsent: int = 0, requests: int | None = None) -> History:
    """Build a history with one request every 100 ms from 1,000 ms; arrivals stop at 2,000 ms."""
    request = Request("S", "T", 20261123, stan=1, service=1, type=3, amount_minor=5)
    numbers = range(requests if requests is not None else len({line.ask for line in results}))
    intents = tuple(
        Intent(f"T/{number}", "k", 1_000.0 + number * 100, 1_000.0, request) for number in numbers
    )
    return History(
        headers=(),
        intents=intents,
        heard=results,
        unsent=(Unsent("T", unsent),) if unsent else (),
        marks=(Mark("load began", 1_000.0), Mark("arrivals stopped", 2_000.0)),
    )


def result_at(
    number: int, at_ms: float, result: Result = Result.OK, resolved: str = ""
) -> ResultRecord:
    intended = 1_000.0 + number * 100
    reply = Reply("k", 1, "00", "r", "a", 2, None, 1, 1, "") if result is Result.OK else None
    times = (intended, intended, at_ms)
    return ResultRecord(f"T/{number}", "k", result, *times, 1, "e", reply, resolved=resolved)


def figures() -> Figures:
    """Ten payments, each settled within 10 ms."""
    return measure(history_of(*(result_at(number, 1_010 + number * 100) for number in range(10))))


def test_latency_is_measured_from_the_scheduled_start_and_idle_time_is_not_downtime() -> None:
    """Drill latency runs from when a request was due, and time with no request is not downtime."""
    found = measure(history_of(*(result_at(number, 1_010 + number * 100) for number in range(5))))
    assert (found.slots, found.answered, found.approved) == (5, 5, 5)
    assert found.p50_ms == found.longest_wait_ms == 10
    # The last answer came at 1,410, and arrivals went on until 2,000.
    assert (found.longest_gap_ms, found.longest_gap_at_ms) == (10, 1_400)


def test_response_after_the_deadline_counts_as_a_failure_with_a_known_outcome() -> None:
    """A payment that times out but settles later counts as failed, not as unknown or unserved."""
    found = measure(
        history_of(
            result_at(0, 1_500, Result.UNKNOWN),
            result_at(0, 1_900, resolved="same key: settled before"),
            result_at(1, 1_200),
        )
    )
    assert (found.failed, found.unknown_at_end, found.unserved) == (1, 0, 0)
    assert found.unknown_resolved == {"same key: settled before": 1}
    assert found.longest_wait_ms == 900


def test_latest_result_of_a_call_is_final_regardless_of_line_order() -> None:
    """If a request has two results in the request log, the later one wins in either line order."""
    late, timed_out = (
        result_at(0, 1_900, resolved="heard later"),
        result_at(0, 1_500, Result.UNKNOWN),
    )
    history = gathered([late, timed_out])
    assert history.final()["T/0"] == late
    assert gathered([timed_out, late]).heard == history.heard


def test_unanswered_and_unsent_requests_count_as_unserved() -> None:
    """Requests that were never sent or never answered count against a drill's result."""
    measured = measure(history_of(result_at(0, 1_010), unsent=4, requests=2))
    assert (measured.slots, measured.answered) == (6, 1)
    assert (measured.failed, measured.unknown_at_end, measured.unserved) == (1, 1, 5)
    verdict = ruling(Thresholds(failed=0, unserved=0), measured=measured)
    assert verdict.ruling is Ruling.FAIL
    assert bad_rows(verdict) == [
        "results unknown at the deadline",
        "results unknown at the end",
        "payments not served",
    ]


def test_longest_wait_counts_only_requests_in_the_steady_state_or_fault_interval() -> None:
    """A drill's longest customer wait ignores requests outside the period being measured."""
    slow = result_at(0, 1_400), result_at(9, 1_990)
    quick = [result_at(number, 1_010 + number * 100) for number in range(1, 9)]
    history = history_of(*slow, *quick, requests=10)
    assert measure(history).longest_wait_ms == 400
    assert measure(history, steady_ms=1_500.0).longest_wait_ms == 90
    assert measure(history, disturbed=(1_100.0, 1_500.0)).longest_wait_ms == 10
    assert measure(history, disturbed=(5_000.0, 6_000.0)).longest_wait_ms == 0


def test_load_generator_stalls_are_reported_without_a_threshold() -> None:
    """A pause of the load generator itself is shown in the verdict, but does not fail it."""
    history = replace(
        history_of(result_at(0, 1_010)), stalls=(Stall(1_100.0, 700.0), Stall(1.0, 9e9))
    )
    found = measure(history, steady_ms=1_000.0)
    assert found.generator_stall_ms == 700
    (row,) = (row for row in ruling(Thresholds(), measured=found).rows if "stall" in row.what)
    assert (row.value, row.good) == ("700 ms", None)


# --- the verdict ----------------------------------------------------------------------------------

SUMMARY = RunSummary("a1", 5, "a2", 9, 0.0, 1_800.0, 150.0)
PASSED = tuple(
    Finding(name, "?", Verdict.PASS, 10)
    for name in ("lost_approval", "double_effect", "divergence")
)
LOST = (Finding("lost_approval", "?", Verdict.FAIL, 10, ("x on a1", "x on a2"), 1),)
UNKNOWN = (Finding("lost_approval", "?", Verdict.UNKNOWN, 0, ("crashed",)),)
GENEROUS = Thresholds(
    longest_gap_ms=150, longest_wait_ms=50, p99_ms=50, failed=0, new_leader=True, resumed_ms=200
)


def ruling(
    limits: Thresholds,
    *,
    measured: Figures | None = None,
    findings: tuple[Finding, ...] = PASSED,
    **summary: Any,
) -> RunResult:
    measurements = Measurements(measured or figures(), replace(SUMMARY, **summary), findings)
    return compute_verdict(limits, measurements)


def bad_rows(verdict: RunResult) -> list[str]:
    return [row.what for row in verdict.rows if row.good is False]


@pytest.mark.parametrize(
    ("limits", "summary", "row"),
    [
        (GENEROUS, {}, ""),
        (GENEROUS, {"resumed_ms": None}, "from the repair to the next settlement"),
        (Thresholds(longest_gap_ms=5), {}, "time terminals could not settle"),
        (Thresholds(longest_wait_ms=5), {}, "longest wait while disturbed"),
        (Thresholds(p99_ms=5), {}, "p50 / p99 from the intended start"),
        (Thresholds(new_leader=False), {}, "leader and epoch"),
        (Thresholds(resumed_ms=100), {}, "from the repair to the next settlement"),
        (Thresholds(services=7), {"services": 7}, ""),
        (Thresholds(services=7), {"services": 1}, "services still offered"),
        (Thresholds(services=7), {"services": None}, "services still offered"),
        (Thresholds(), {"services": 1, "operator_steps": 3}, ""),  # reported without a threshold
    ],
)
def test_missed_threshold_fails_only_its_own_verdict_row(
    limits: Thresholds, summary: dict[str, Any], row: str
) -> None:
    """Each threshold that a drill misses marks only its own line of the verdict as failed."""
    verdict = ruling(limits, **summary)
    assert verdict.ruling is (Ruling.FAIL if row else Ruling.PASS)
    assert bad_rows(verdict) == ([row] if row else [])


@pytest.mark.parametrize(
    ("findings", "summary", "expected"),
    [
        (LOST, {}, Ruling.FAIL),
        (UNKNOWN, {}, Ruling.INCONCLUSIVE),
        ((), {}, Ruling.INCONCLUSIVE),
        # An incomplete drill ignores its thresholds, but a checker failure still counts.
        (PASSED, {"unplayed": "nobody leads", "epoch_after": 5}, Ruling.INCONCLUSIVE),
        (LOST, {"unplayed": "nobody leads"}, Ruling.FAIL),
        (PASSED, {"failed_steps": ("no alarm says degraded",)}, Ruling.FAIL),
    ],
)
def test_drill_does_not_pass_unless_it_completed_and_all_checkers_passed(
    findings: tuple[Finding, ...], summary: dict[str, Any], expected: Ruling
) -> None:
    assert ruling(GENEROUS, findings=findings, **summary).ruling is expected


@pytest.mark.parametrize("findings", [(), PASSED])
def test_drill_without_figures_does_not_pass(findings):
    measured = Measurements(None, SUMMARY, findings)
    assert compute_verdict(GENEROUS, measured).ruling is Ruling.INCONCLUSIVE


def test_approval_lost_on_several_replicas_is_counted_once() -> None:
    (row,) = (row for row in ruling(GENEROUS, findings=LOST).rows if row.good is False)
    assert (row.what, row.value) == ("approvals lost", "1")


def test_combined_verdict_ranks_fail_above_inconclusive_above_pass() -> None:
    assert worst([Ruling.PASS, Ruling.INCONCLUSIVE]) is Ruling.INCONCLUSIVE
    assert worst([Ruling.INCONCLUSIVE, Ruling.FAIL, Ruling.PASS]) is Ruling.FAIL
    assert worst([Ruling.PASS]) is Ruling.PASS


def steady(at_ms: float) -> AnyEvent:
    return Steady(100.0, at_ms=at_ms)


FAULT = Injected(0, "kill", ("a1",), at_ms=1_000.0)
HEALED = Healed(0, "a1", at_ms=2_000.0), Healed(0, "a2", at_ms=2_500.0)
NEVER = float("inf")


@pytest.mark.parametrize(
    ("events", "steady_ms", "healed_ms", "disturbed"),
    [
        ([steady(500), FAULT, *HEALED, steady(3_000)], 500, 2_000, (800, 3_000)),
        ([steady(500)], 500, None, (NEVER, NEVER)),
        ([steady(500), FAULT], 500, None, (800, NEVER)),
        # An outage before any steady state is not left out of the figures.
        ([FAULT, *HEALED, steady(3_000)], None, 2_000, (800, 3_000)),
    ],
)
def test_drill_summary_ends_the_fault_interval_at_the_last_steady_state(
    events: list[AnyEvent],
    steady_ms: float | None,
    healed_ms: float | None,
    disturbed: tuple[float, float],
) -> None:
    """A drill's fault period lasts until the load is steady again for the last time."""
    summary = summarise_events(events)
    assert (summary.steady_ms, summary.healed_ms, summary.disturbed) == (
        steady_ms,
        healed_ms,
        disturbed,
    )


# --- no data, errors only, refusals ---------------------------------------------------------------


@pytest.mark.parametrize("result", [None, Result.REFUSED, Result.UNKNOWN])
@pytest.mark.parametrize(
    ("thresholds", "row"),
    [
        (Thresholds(), "payment throughput"),
        (Thresholds(failed=99, unserved=99, refused_percent=100), "payment throughput"),
        (Thresholds(longest_gap_ms=500), "time terminals could not settle"),
        (Thresholds(p99_ms=9e9), "p50 / p99 from the intended start"),
        (Thresholds(longest_wait_ms=9e9), "longest wait while disturbed"),
    ],
)
def test_drill_thresholds_fail_if_there_are_no_results_or_only_errors(result, thresholds, row):
    results = [result_at(number, 1_010 + number * 100, result) for number in range(10) if result]
    verdict = ruling(thresholds, measured=measure(history_of(*results)))
    assert verdict.ruling is Ruling.FAIL
    assert row in bad_rows(verdict)


def test_drill_fails_if_every_payment_is_declined():
    declined = measure(history_of(result_at(0, 1_010, Result.DECLINED)))
    assert bad_rows(ruling(Thresholds(), measured=declined)) == [
        "payment throughput",
        "error_percent",
    ]


@pytest.mark.parametrize(
    ("thresholds", "code", "passes"),
    [
        (Thresholds(), "PERMISSION_DENIED", False),
        (Thresholds(), "FAILED_PRECONDITION", False),
        (Thresholds(services=7), "FAILED_PRECONDITION", False),
        (Thresholds(services=1), "FAILED_PRECONDITION", True),
        (Thresholds(services=1), "PERMISSION_DENIED", False),
        (Thresholds(refused_percent=90), "PERMISSION_DENIED", True),
        (Thresholds(refused_percent=89), "PERMISSION_DENIED", False),
    ],
)
def test_refusals_fail_a_drill_unless_it_expects_them(thresholds, code, passes):
    refused = [
        msgspec.structs.replace(result_at(number, 1_010 + number * 100, Result.REFUSED), code=code)
        for number in range(1, 10)
    ]
    history = with_intentions(history_of(result_at(0, 1_010), *refused), thresholds, (), ())
    verdict = ruling(thresholds, measured=measure(history), services=7)
    row = "error_percent" if thresholds.refused_percent is None else "refused"
    assert bad_rows(verdict) == ([] if passes else [row])


def test_new_leader_threshold_fails_if_the_new_epoch_has_no_leader():
    """A drill that expects a new leader fails if no node leads at the end."""
    assert bad_rows(ruling(GENEROUS, leader_after="nobody")) == ["leader and epoch"]


def test_a_sale_that_was_refused_but_charged_is_a_duplicate_charge(tmp_path):
    generated = sample_evidence.generate_evidence(actions=20)
    sales = {
        e.key for e in generated.history if isinstance(e, Intent) and e.request.type == Type.SALE
    }
    generated.history[:] = [
        msgspec.structs.replace(line, result=Result.REFUSED, reply=None)
        if isinstance(line, ResultRecord) and line.key in sales
        else line
        for line in generated.history
    ]
    verdict = ruling(Thresholds(), findings=run_checkers(bundle.read(generated.write(tmp_path))))
    assert (verdict.ruling, bad_rows(verdict)) == (Ruling.FAIL, ["double effects"])


def test_single_response_is_singular():
    counts = replace(figures(), mismatched=1, read=1)
    assert "1 end-of-day mismatch, 1 inquiry," in describe_responses(counts)
