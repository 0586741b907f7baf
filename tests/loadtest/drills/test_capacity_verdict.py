"""The verdict on a capacity test: its peak, its limits, its lower bounds and its size."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from kessai_client.stages import NodeStages
from loadtest.client.history import CoreWait, GeneratorSample, Header, Result
from loadtest.drills.definition.drill import check_values
from loadtest.evidence.events import CapacityMeasured, CheckFailed, Healed, Injected
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.saturation import Bottleneck, HeldPeak, Saturation
from loadtest.evidence.usage import Limit
from loadtest.reports.capacity_text import capacity_table, chart_capacity
from loadtest.reports.verdict_text import describe_verdict
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.server_size import estimate_size
from tests.loadtest.invented_runs import NO_FAULT, Sent, judge_drill, list_misses, parse_drill
from tests.loadtest.timed_history import BUSY, IDLE, SLOW_DISK, SLOW_LINK, STARVED, sample_at

PEAK = 50
SATURATED = Saturation(
    began_ms=0,
    from_ms=0,
    to_ms=4000,
    in_flight=40,
    rates=(190, 200, 230),
    node_cpu=0.3,
    leader_cores=0.29,
    idle_cores=0.02,
    memory_mib=120,
)
UNSATURATED = replace(SATURATED, leader_cores=0.15)
HELD = HeldPeak(from_ms=4000, to_ms=10_000)
FULL_OF_ITS_OWN = changed(IDLE, busy_share=0.97)
WAITING_FOR_ITS_OWN = changed(FULL_OF_ITS_OWN, waits=STARVED.waits)


def saturating(**changes):
    """Return the requests of the saturation, which are slow on purpose."""
    return [Sent(due_ms, **{"wait_ms": 200} | changes) for due_ms in range(0, 3800, 20)]


def at_peak(**changes):
    return [Sent(due_ms, **changes) for due_ms in range(4000, 10_000, 20)]


def falling_behind():
    return [Sent(due_ms, 20 + (due_ms - 4000) / 10) for due_ms in range(4000, 10_000, 20)]


def state(saturation=SATURATED, peak=PEAK, **changes):
    fields = {"saturation": saturation, "held": HELD} | changes
    is_bound = not saturation.is_conclusive
    return CapacityMeasured("healthy", "正常", saturation.rate, peak, is_bound, **fields)


def judge(requests, measured, limits="", machine=IDLE, terminals=600):
    samples = [sample_at(machine, at_ms) for at_ms in range(1000, 13_000, 1000)]
    extra = [Header("run", 1, 0.0, terminals=terminals), GeneratorSample(5000, 0, 0.3, 1), *samples]
    thresholds = f"at_peak = true\n{limits}"
    return judge_drill(requests, thresholds, extra=extra, logged=[*NO_FAULT, measured])


def test_served_peak_passes_and_ends_with_a_size():
    verdict = judge(saturating() + at_peak(), state())
    assert verdict.ruling is Ruling.PASS
    assert (verdict.size.headroom, verdict.size.memory_mib) == (4, 120)
    conclusion = describe_verdict(verdict).en
    for fact in (f"{verdict.size.cores:g} cores of this processor", "extrapolated", "120 MiB"):
        assert fact in conclusion
    assert [cell.en for cell in capacity_table(verdict.course.carried)[1]] == [
        *("healthy", "200", "4.00 x", "190–230", "0.3", "97%", "20.0 ms", "enough")
    ]


@pytest.mark.parametrize(
    "requests",
    [[], at_peak(result=Result.REFUSED), at_peak(result=Result.UNKNOWN)],
    ids=["no data", "refusals", "timeouts"],
)
@pytest.mark.parametrize("machine", [IDLE, BUSY])
def test_peak_without_a_served_request_fails_on_any_machine(requests, machine):
    assert judge(saturating() + requests, state(), machine=machine).ruling is Ruling.FAIL


@pytest.mark.parametrize(
    "machine", [IDLE, changed(IDLE, waits=(CoreWait(0, 1000, 20, 100, 100, 20),))]
)
def test_cluster_that_froze_at_the_peak_fails_on_a_machine_with_idle_cores(machine):
    served, frozen = at_peak()[:100], at_peak(result=Result.UNKNOWN, wait_ms=10_000)[100:]
    verdict = judge(saturating() + served + frozen, state(), machine=machine)
    assert (Metric.SERVED_SHARE, "1 at the peak") in list_misses(verdict)


def test_saturation_that_served_nothing_fails_on_a_full_machine_and_has_no_size():
    dead = state(replace(UNSATURATED, rates=(0, 0, 0)), held=None)
    verdict = judge(saturating(), dead, machine=BUSY)
    assert (verdict.ruling, verdict.size) == (Ruling.FAIL, None)


@pytest.mark.parametrize(
    ("limit", "missed"),
    [
        ("max_p99_ms = 20", None),
        ("max_wait_ms = 20", None),
        ("by_type.sale.max_p95_ms = 20", None),
        ("max_p99_ms = 19", Metric.P99),
        ("max_p50_ms = 19", Metric.P50),
        ("by_type.sale.max_p95_ms = 19", Metric.P95),
        ("by_type.refund.max_p95_ms = 500", Metric.P95),
    ],
)
def test_limit_applies_to_the_peak_and_not_to_the_saturation(limit, missed):
    verdict = judge(saturating() + at_peak(), state(), limit)
    assert [metric for metric, _ in list_misses(verdict)] == ([missed] if missed else [])
    assert any(row.is_main and "at the peak" in row.what for row in verdict.rows)
    if missed:
        assert "at the peak" in describe_verdict(verdict).en
        assert capacity_table(verdict.course.carried)[1][-1].en == "limit missed"


def test_limits_of_a_drill_without_at_peak_still_cover_the_whole_run():
    logged = [*NO_FAULT, state()]
    verdict = judge_drill(saturating() + at_peak(), "max_p99_ms = 20", logged=logged)
    assert list_misses(verdict) == [(Metric.P99, "")]


def test_limits_at_the_peak_need_a_peak():
    with pytest.raises(ValueError, match="at_peak needs"):
        check_values(parse_drill("at_peak = true"))
    assert judge_drill(at_peak(), "at_peak = true").ruling is Ruling.FAIL


@pytest.mark.parametrize(
    ("is_size_given", "machine", "limit", "ruling"),
    [
        (True, FULL_OF_ITS_OWN, "", Ruling.FAIL),
        (False, IDLE, "", Ruling.FAIL),
        (False, FULL_OF_ITS_OWN, "", Ruling.FAIL),
        (False, WAITING_FOR_ITS_OWN, "", Ruling.INCONCLUSIVE),
        (False, WAITING_FOR_ITS_OWN, "strict = true", Ruling.FAIL),
    ],
)
def test_backlog_at_the_peak_is_excused_only_by_measured_waits_for_a_core(
    is_size_given, machine, limit, ruling
):
    measured = state(is_size_given=is_size_given)
    verdict = judge(saturating() + falling_behind(), measured, limit, machine)
    assert verdict.ruling is verdict.course.carried[0].ruling is ruling
    assert "other programs" not in describe_verdict(verdict).en


def test_size_that_the_machine_could_not_give_is_undecided_and_not_too_small():
    measured = state(UNSATURATED, is_size_given=True)
    verdict = judge(saturating() + falling_behind(), measured, machine=STARVED)
    assert (verdict.ruling, verdict.limited_by) == (Ruling.INCONCLUSIVE, Limit.MACHINE)
    assert "stop other programs" in verdict.reason


def test_peak_beyond_any_core_fails_on_a_full_machine_too():
    verdict = judge(saturating(), state(UNSATURATED, peak=50_000, held=None), machine=BUSY)
    assert list_misses(verdict) == [(Metric.SUSTAINED_RATE, "1")]


def test_size_above_one_core_needs_a_faster_processor():
    verdict = judge(saturating(), state(peak=50_000, held=None))
    assert "faster processor" in describe_verdict(verdict).en


def test_peak_above_the_default_share_passes_if_it_is_served():
    verdict = judge(saturating() + at_peak(), state(replace(SATURATED, rates=(30, 30, 30))))
    (measured,) = verdict.course.carried
    assert verdict.ruling is Ruling.PASS
    assert (measured.rate, measured.lower_bound, measured.saturation.rate) == (PEAK, True, 30)
    assert verdict.size.cores > 0.3


@pytest.mark.parametrize("terminals", [18, 600])
def test_slow_responses_that_use_up_the_terminals_excuse_no_missed_peak(terminals):
    slow = replace(UNSATURATED, in_flight=18, rates=(45, 45, 45))
    verdict = judge(saturating() + falling_behind(), state(slow), terminals=terminals)
    assert verdict.ruling is Ruling.FAIL


@pytest.mark.parametrize(
    ("stages", "machine", "bottleneck"),
    [
        (SLOW_DISK, IDLE, Bottleneck.DISK),
        (SLOW_LINK, IDLE, Bottleneck.REPLICATION),
        (NodeStages("a1", 100, 160, 10), IDLE, Bottleneck.DATABASE),
        (SLOW_DISK, FULL_OF_ITS_OWN, Bottleneck.MACHINE),
        (None, changed(IDLE, generator_cores=0.95), Bottleneck.GENERATOR),
        (None, IDLE, Bottleneck.UNKNOWN),
    ],
)
def test_lower_bound_names_its_limit(stages, machine, bottleneck):
    requests = saturating(wait_ms=271, record={"stages": stages}) + at_peak()
    verdict = judge(requests, state(UNSATURATED), machine=machine)
    (measured,) = verdict.course.carried
    assert (measured.saturation.bottleneck, measured.limited_by) == (bottleneck, bottleneck.limit)
    assert verdict.ruling is Ruling.PASS
    assert "at least 200" in describe_verdict(verdict).en
    assert bottleneck.label.en in describe_verdict(verdict).en


def test_size_is_that_of_the_worst_state_and_grows_with_the_peak():
    worst = replace(SATURATED, rates=(100, 100, 100))
    assert estimate_size([state(), state(worst)]).cores == estimate_size([state(worst)]).cores
    sizes = [estimate_size([state(peak=peak)]).cores for peak in (1, 50, 200, 800)]
    assert sizes == sorted(set(sizes))
    assert sizes[0] > SATURATED.idle_cores
    assert sizes[2] > SATURATED.node_cpu  # a server is never sized to be saturated


@pytest.mark.parametrize("peak", [50, 400])
def test_chart_has_the_capacity_and_the_peak_on_one_scale(peak):
    chart = chart_capacity([state(peak=peak)])
    assert chart.bars[0].percent / chart.peak_percent == pytest.approx(200 / peak)
    assert max(chart.bars[0].percent, chart.peak_percent) < 100


def judge_slow_disk(limit):
    """The disk limits the leader to 30/s, and the peak is 50/s. Nothing waited for a core."""
    disk = {"record": {"stages": SLOW_DISK}}
    behind = [Sent(due, 271 + (due - 4000) / 3, **disk) for due in range(4000, 10_000, 20)]
    samples = [sample_at(IDLE, at) for at in range(1000, 5000, 1000)]
    samples += [sample_at(FULL_OF_ITS_OWN, at) for at in range(5000, 13_000, 1000)]
    extra = [Header("run", 1, 0.0, terminals=600), GeneratorSample(5000, 0, 0.3, 1), *samples]
    logged = [*NO_FAULT, state(replace(UNSATURATED, rates=(30, 30, 30)))]
    requests = saturating(wait_ms=271, **disk) + behind
    verdict = judge_drill(requests, f"at_peak = true\n{limit}", extra=extra, logged=logged)
    assert verdict.course.carried[0].saturation.bottleneck is Bottleneck.DISK
    return verdict


def test_full_machine_does_not_excuse_a_median_of_10_ms_on_a_disk_that_needs_105():
    assert judge_slow_disk("max_p50_ms = 10").ruling is Ruling.FAIL


def test_few_terminals_do_not_excuse_an_impossible_median_on_an_idle_machine():
    disk = {"record": {"stages": SLOW_DISK}}
    behind = [Sent(due, 271 + (due - 4000) / 3, **disk) for due in range(4000, 10_000, 20)]
    measured = state(replace(UNSATURATED, in_flight=12, rates=(44, 44, 44)))
    requests = saturating(wait_ms=271, **disk) + behind
    verdict = judge(requests, measured, "max_p50_ms = 10", terminals=12)
    assert verdict.ruling is Ruling.FAIL, verdict.reason


def test_full_machine_does_not_excuse_a_type_that_was_never_sent():
    verdict = judge(
        saturating() + falling_behind(), state(), "by_type.refund.max_p99_ms = 300", FULL_OF_ITS_OWN
    )
    assert verdict.ruling is Ruling.FAIL


def test_full_machine_does_not_excuse_refusals():
    half_refused = at_peak()[::2] + at_peak(result=Result.REFUSED)[1::2]
    verdict = judge(saturating() + half_refused, state(), "max_error_percent = 5", FULL_OF_ITS_OWN)
    assert verdict.ruling is Ruling.FAIL, verdict.reason


def test_full_machine_does_not_excuse_a_leader_that_froze_for_4_s_at_the_peak():
    frozen = [Sent(due, 10_100 - due) for due in range(6000, 10_000, 20)]
    verdict = judge(saturating() + at_peak()[:100] + frozen, state(), machine=BUSY)  # no waits
    assert verdict.ruling is Ruling.FAIL, verdict.reason


def test_measured_waits_excuse_a_growing_median_at_the_peak():
    """Another program takes the machine in the second half of the peak."""
    requests = [Sent(due, 20 if due < 6900 else 150) for due in range(4000, 10_000, 20)]
    samples = [sample_at(IDLE, at) for at in range(1000, 7000, 1000)]
    samples += [sample_at(changed(STARVED, busy_share=0.6), 7000)]
    samples += [sample_at(STARVED, at) for at in range(8000, 13_000, 1000)]
    extra = [Header("run", 1, 0.0, terminals=600), GeneratorSample(5000, 0, 0.3, 1), *samples]
    logged = [*NO_FAULT, state()]
    verdict = judge_drill(saturating() + requests, "at_peak = true", extra=extra, logged=logged)
    assert verdict.ruling is not Ruling.FAIL, list_misses(verdict)


def test_saturation_is_not_the_baseline_of_p50_ratio():
    """steady, carries, a fault that makes payments 15 times slower, heal."""
    busy = [Sent(due, 200) for due in range(0, 2000, 2)]
    peak = [Sent(due, 10) for due in range(2000, 5000, 20)]
    fault = [Sent(due, 150) for due in range(5000, 10_000, 20)]
    measured = state(replace(SATURATED, to_ms=2000), held=HeldPeak(from_ms=2000, to_ms=4900))
    logged = [
        *NO_FAULT,
        measured,
        Injected(0, "slow-disk", ("a1",), "leader", at_ms=5000),
        Healed(0, "a1", at_ms=9900),
    ]
    limits = "p50_ratio = 2\np50_after_ms = 500\nat_peak = true"
    verdict = judge_drill(busy + peak + fault, limits, logged=logged)
    assert (Metric.P50_RATIO, "") in list_misses(verdict), verdict.ruling


def test_steady_p50_leaves_out_the_saturation_with_at_peak():
    busy = [Sent(due, 200) for due in range(0, 3800, 2)]
    assert judge(busy + at_peak(), state(), "steady_p50_ms = 50").ruling is Ruling.PASS


def test_drill_that_broke_off_after_its_first_state_does_not_claim_every_state():
    broken = CheckFailed("throughput did not reach 50 requests/s", at_ms=10_000)
    logged = [*NO_FAULT, state(is_size_given=True), broken]
    verdict = judge_drill(saturating() + at_peak(), "at_peak = true", logged=logged)
    assert verdict.ruling is Ruling.FAIL
    assert "in every state" not in describe_verdict(verdict).en


def test_peak_that_the_disk_limits_gets_no_advice_to_buy_a_faster_processor():
    disk = replace(UNSATURATED, rates=(300, 300, 300), bottleneck=Bottleneck.DISK)
    verdict = judge(saturating(), state(disk, peak=5000, held=None))
    assert "needs a faster processor" not in describe_verdict(verdict).en


def test_peak_beyond_any_core_fails_also_if_the_disk_set_the_lower_bound():
    disk = replace(UNSATURATED, in_flight=200, rates=(700, 700, 700), bottleneck=Bottleneck.DISK)
    verdict = judge(saturating(), state(disk, peak=50_000, held=None), terminals=5000)
    assert verdict.ruling is Ruling.FAIL


def test_peak_that_was_ended_early_is_not_sustained_although_its_backlog_cleared():
    measured = state(held=replace(HELD, elapsed_percent=33))
    verdict = judge(saturating() + at_peak(), measured)
    assert list_misses(verdict) == [(Metric.ELAPSED_PERCENT, "1 at the peak")]


def test_peak_whose_requests_were_served_only_after_it_is_not_sustained_at_any_latency_limit():
    verdict = judge(saturating() + at_peak(wait_ms=4000), state(), "max_p99_ms = 9000")
    assert list_misses(verdict) == [(Metric.SERVED_SHARE, "1 at the peak")]


@pytest.mark.parametrize("machine", [IDLE, FULL_OF_ITS_OWN])
def test_conclusion_names_a_missed_peak_once_for_all_its_conditions(machine):
    conclusion = describe_verdict(judge(saturating() + falling_behind(), state(), "", machine)).en
    assert "threshold" not in conclusion
    assert "cores of this processor" in conclusion
