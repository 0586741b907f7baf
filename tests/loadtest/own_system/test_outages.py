"""The downtime limit bounds the outage that any customer meets, and nothing else."""

import json
import math
import random

import msgspec
import pytest

from loadtest.client.history import gathered
from loadtest.drills.verdict.request_checks import check_outage
from loadtest.evidence.bursts import find_bursts
from loadtest.evidence.customers import Conditions, measure_impact
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.evidence.ruling import Ruling
from loadtest.reports.junit import junit_xml
from loadtest.reports.verdict_text import describe_verdict
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from tests.loadtest.own_system.simulated import Simulated, system_file

POLICIES = ["retry", "reverse"]
SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.soak(ci=True)) for seed in range(2, 6))]


def between(attempt, *periods):
    return any(start <= attempt.at_s < end for start, end in periods)


def dead_shard(shards, until_s=20):
    return lambda attempt: between(attempt, (0, until_s)) and attempt.shard < 1 / shards


ANY_TIMEOUTS = {"failed": 10**6}
"""Each sale that is reversed in an outage has timed out, which the default limit does not allow."""


def missed(verdict):
    return {check.metric for check in verdict.measured_checks if check.status is Status.MISSED}


PARTIAL = {
    "one shard of 16": {"fails": dead_shard(16)},
    "one shard of 16, at a low rate": {"fails": dead_shard(16, 90), "rate": 10, "hold_s": 90},
    "half of the sales": {"fails": dead_shard(2)},
    "some terminals hang": {
        "fails": lambda a: between(a, (0, 20)) and a.terminal < 5,
        "error_s": 2,
    },
    "one terminal is stuck": {
        "fails": lambda a: between(a, (0, 20)) and a.terminal == 0,
        "terminals": 50,
    },
    "a shard stays dead after a failover": {
        "fails": lambda a: between(a, (0, 3)) or dead_shard(16)(a)
    },
    "the system flaps": {
        "fails": lambda a: between(a, (0, 20)) and a.at_s % 5 < 4.5,
    },
}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("case", PARTIAL)
def test_partial_outage_past_the_limit_fails(case, policy, seed):
    verdict = Simulated(on_unknown=policy, seed=seed, **PARTIAL[case]).verdict(10, **ANY_TIMEOUTS)
    assert verdict.ruling is Ruling.FAIL
    assert missed(verdict) - {Metric.NEEDED_REPAIR} == {Metric.OUTAGE}


def with_strays(fails):
    return lambda attempt: fails(attempt) or attempt.luck < 1 / 200


HARMLESS = {
    "a total outage": {"fails": lambda a: between(a, (0, 9))},
    "a total outage of a slow system": {
        "fails": lambda a: between(a, (0, 8)),
        "reply_s": lambda a: 1.0,
        "terminals": 120,
    },
    "a total outage among stray errors": {"fails": with_strays(lambda a: between(a, (0, 9)))},
    "a late outage, and another at the repair": {"fails": lambda a: between(a, (10, 16), (20, 26))},
    "the same at a low rate": {"fails": lambda a: between(a, (2, 10), (20, 26)), "rate": 3},
    "a shard that fails over": {"fails": dead_shard(16, 7)},
}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("case", HARMLESS)
def test_outage_within_the_limit_passes(case, policy, seed):
    verdict = Simulated(on_unknown=policy, seed=seed, **HARMLESS[case]).verdict(10, **ANY_TIMEOUTS)
    assert verdict.ruling is Ruling.PASS, verdict.rows
    assert verdict.impact.affected > 0


HEALTHY = {
    "one error in 200": {"fails": with_strays(lambda a: False)},
    "replies take a second": {"reply_s": lambda a: 1.0, "terminals": 120},
    "replies take up to 1.5 s": {"reply_s": lambda a: 0.5 + a.luck, "terminals": 120},
}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("policy", [*POLICIES, "give up"])
@pytest.mark.parametrize("case", HEALTHY)
def test_healthy_system_has_no_outage(case, policy, seed):
    verdict = Simulated(on_unknown=policy, seed=seed, **HEALTHY[case]).verdict(1.5)
    assert verdict.ruling is Ruling.PASS, verdict.rows


def test_hundreds_of_reversals_in_a_total_outage_are_counted_and_pass_only_if_allowed():
    reversing = Simulated(lambda a: between(a, (0, 9)), "reverse")
    assert missed(reversing.verdict(10)) == {Metric.ERROR_PERCENT}
    verdict = reversing.verdict(10, **ANY_TIMEOUTS)
    impact = verdict.impact
    assert verdict.ruling is Ruling.PASS
    assert impact.affected == impact.turned_away == impact.reversed > 400
    assert impact.outage_ms == pytest.approx(9000, abs=200)
    assert "outage for some customers" not in [row.what for row in verdict.rows]


def test_one_long_wait_is_an_outage():
    waited = []

    def reply_s(attempt):
        if attempt.at_s > 0 and not waited:
            waited.append(attempt)
            return 8.0
        return 0.005

    verdict = Simulated(reply_s=reply_s).verdict(5)
    assert (missed(verdict), round(verdict.impact.outage_ms)) == ({Metric.OUTAGE}, 8000 - 5)


def test_backlog_behind_replies_that_the_fault_slowed_is_an_outage():
    slow = Simulated(reply_s=lambda a: 1.9 if between(a, (0, 20)) else 0.005, terminals=40)
    assert missed(slow.verdict(10)) == {Metric.OUTAGE, Metric.NEEDED_REPAIR}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("extra", "metrics"), [(0.0, set()), (0.3, {Metric.OUTAGE, Metric.NEEDED_REPAIR})]
)
def test_declines_that_the_drill_accepts_are_an_outage_only_if_the_fault_adds_to_them(
    extra, metrics, seed
):
    def declines(attempt):
        return attempt.luck < 0.05 + (extra if between(attempt, (0, 20)) else 0)

    verdict = Simulated(declines, "give up", seed=seed).verdict(2, refused_percent=50)
    assert missed(verdict) == metrics


def test_partial_outage_that_outlasts_the_run_misses_every_limit():
    stuck = Simulated(lambda a: a.at_s > 0 and a.shard < 0.1 and a.luck < 0.9, "reverse")
    verdict = stuck.verdict(3600, **ANY_TIMEOUTS)
    assert missed(verdict) == {Metric.OUTAGE, Metric.NEEDED_REPAIR}
    assert verdict.impact.outage_ongoing


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("shards", [1, 8])
def test_outage_that_only_the_repair_ends_misses_the_downtime_limit(policy, shards):
    late = Simulated(lambda a: between(a, (14, 20)) and a.shard < 1 / shards, policy)
    verdict = late.verdict(10, **ANY_TIMEOUTS)
    assert (verdict.ruling, missed(verdict)) == (Ruling.FAIL, {Metric.NEEDED_REPAIR})
    assert "repair" in describe_verdict(verdict).en


def test_conclusion_json_and_junit_give_the_affected_customers():
    verdict = Simulated(dead_shard(2), "reverse").verdict(10, **ANY_TIMEOUTS)
    count = f"{verdict.impact.affected:,} of {verdict.impact.customers:,}"
    assert f"{count} customers could not pay for " in describe_verdict(verdict).en
    run = json.loads(msgspec.json.encode(verdict)) | {"broken": "", "unplayed": "", "evidence": ""}
    assert run["impact"]["affected"] == verdict.figures.reversed
    assert f"customers affected: {count}" in junit_xml(
        [{"drill": "d", "elapsed_s": 1, "runs": [run]}]
    )


@pytest.mark.parametrize(
    ("fails", "is_tested"), [(lambda a: False, False), (dead_shard(1, 1), True)]
)
def test_claims_say_if_duplicates_were_not_tested(fails, is_tested):
    verdict = Simulated(fails, hold_s=2).verdict(10)
    (claim,) = (claim for claim in verdict.claims if claim.topic == "duplicates")
    assert (verdict.ruling, claim.is_checked) == (Ruling.PASS, is_tested)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("rate", [10, 50])
@pytest.mark.parametrize("declined", [0, 0.005, 0.05, 0.15])
def test_outage_of_the_share_that_a_pass_states_is_seen(rate, declined):
    def drill(share, seed):
        def fails(attempt):
            return attempt.luck < declined or (0 <= attempt.at_s < 12 and attempt.shard < share)

        simulated = Simulated(
            fails, "give up", rate=rate, hold_s=12, seed=seed, refusal_code=DECLINED_BY_SYSTEM
        )
        return simulated.verdict(5, refused_percent=100)

    sound = drill(0, 1)
    share = sound.impact.smallest_share
    assert sound.ruling is Ruling.PASS
    assert any(f"under {math.ceil(100 * share)}%" in claim.text for claim in sound.claims)
    assert {drill(share, seed).ruling for seed in range(4)} == {Ruling.FAIL}


@pytest.mark.parametrize("policy", [*POLICIES, "give up"])
def test_outage_check_is_missed_without_data_and_with_errors_only(policy):
    conditions = Conditions(system=system_file(policy))
    errors = Simulated(lambda a: True, policy, hold_s=0, rate=5).history()
    for history in (gathered([]), errors):
        check = check_outage(measure_impact(history, conditions), 1e9)
        assert check.status is Status.MISSED


@pytest.mark.parametrize("seed", range(20))
def test_bursts_are_disjoint_and_cover_a_planted_one_but_no_distant_stray(seed):
    draw = random.Random(seed)
    share = draw.choice([1, 0.5, 0.1])
    failed = [n for n in range(5000) if draw.random() < (share if 2000 <= n < 3000 else 0.005)]
    bursts = find_bursts(failed, 0.01)
    covered = [failed[index] for burst in bursts for index in burst]
    assert covered == sorted(set(covered))
    assert abs(covered[0] - 2000) < 15 / share
    assert abs(covered[-1] - 3000) < 15 / share


def test_pass_leads_with_the_longer_of_outage_and_downtime():
    verdict = Simulated(dead_shard(8, 5)).verdict(10)
    assert f"downtime was {verdict.impact.outage_ms / 1000:.2f} s" in describe_verdict(verdict).en


@pytest.mark.parametrize("seed", SEEDS)
def test_terminal_that_stays_stuck_after_a_failover_has_one_outage(seed):
    def fails(attempt):
        return between(attempt, (0, 8)) or (between(attempt, (0, 17)) and attempt.terminal == 0)

    stuck = Simulated(fails, "reverse", terminals=50, seed=seed)
    assert missed(stuck.verdict(10, **ANY_TIMEOUTS)) == {Metric.OUTAGE}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "case",
    [
        {"fails": lambda a: between(a, (0, 20)) and a.terminal < 3},
        {"fails": dead_shard(16), "rate": 20},
        {"fails": dead_shard(8), "rate": 10},
        {"fails": lambda a: between(a, (14, 20)) and a.shard < 1 / 8},
    ],
)
def test_few_customers_who_are_turned_away_until_the_repair_nearly_always_fail_a_failover(case):
    """By chance, the last of them can come long before the repair."""
    runs = (Simulated(on_unknown="reverse", seed=seed, **case) for seed in range(10))
    assert sum(run.verdict(15, **ANY_TIMEOUTS).ruling is Ruling.FAIL for run in runs) >= 9


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "case",
    [
        {"reply_s": lambda a: 1.9 if a.luck < 0.04 else 0.1, "terminals": 20},
        {"reply_s": lambda a: 1.0 if between(a, (0, 20)) else 0.005},
    ],
    ids=["a few slow replies", "a delay within the timeout"],
)
def test_queue_at_a_terminal_behind_replies_in_time_is_no_outage(case, seed):
    assert Simulated(seed=seed, **case).verdict(2).ruling is Ruling.PASS


def test_accepted_declines_are_no_outage_if_none_came_before_the_fault():
    declines = Simulated(lambda a: a.luck < 0.04, "give up", rate=10, seed=8)
    assert declines.verdict(10, refused_percent=15).ruling is Ruling.PASS
