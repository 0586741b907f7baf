"""With a downtime limit, a drill's repair waits for the outage, so it cannot help to meet it."""

import pytest

from loadtest.drills.definition.drill import find
from loadtest.evidence.events import Healed, Injected, sentence
from loadtest.evidence.ruling import Ruling
from loadtest.verdicts.checks import Status
from loadtest.verdicts.metrics import Metric
from tests.loadtest.verification.simulator.drill import play_drill

pytestmark = pytest.mark.soak(ci=True)

STEADY = '{ do = "steady", for_s = 1 }'
SITE_LOST = '{ do = "kill", target = "active-site" }'
LEADER_PAUSED = '{ do = "pause", target = "leader" }'
SLOW_FAILOVER = "overrides.timings = { suspicion_ms = 2500, eviction_ms = 4000 }"

ENDINGS = {
    "a short hold": f'{{ do = "hold", for_s = 0.5 }}, "heal", {STEADY}',
    "heal at once": f'"heal", {STEADY}',
    "no heal": '{ do = "hold", for_s = 0.5 }',
}


@pytest.fixture
def play(tmp_path):
    def play(*lines):
        path = tmp_path / "drill.toml"
        path.write_text("\n".join(['title = "t"', 'topology = "one-site-3node"', *lines]))
        verdict, log = play_drill(find(str(path)), seed=1, keep=tmp_path)
        print("\n".join(map(sentence, log.events)))
        injected = next(event for event in log.events if isinstance(event, Injected))
        healed = next(event for event in log.events if isinstance(event, Healed))
        return verdict, healed.began_ms - injected.at_ms

    return play


def missed(verdict):
    return {check.metric for check in verdict.measured_checks if check.status is Status.MISSED}


@pytest.mark.parametrize("limit_ms", [6_000, 40_000])
@pytest.mark.parametrize("ending", ENDINGS)
def test_one_site_that_is_lost_misses_any_downtime_limit(play, ending, limit_ms):
    verdict, held_ms = play(
        f"steps = [{STEADY}, {SITE_LOST}, {ENDINGS[ending]}]",
        f"thresholds = {{ max_downtime_ms = {limit_ms}, max_error_percent = 100 }}",
    )
    assert verdict.ruling is Ruling.FAIL
    assert {Metric.DOWNTIME, Metric.NEEDED_REPAIR} <= missed(verdict)
    assert limit_ms < held_ms < limit_ms + 5_000


def test_restart_of_the_only_site_passes_a_limit_that_counts_from_the_repair(play):
    verdict, held_ms = play(
        f"steps = [{STEADY}, {SITE_LOST}, {ENDINGS['a short hold']}]",
        "thresholds.resumed_ms = 6000",
    )
    assert verdict.ruling is Ruling.PASS
    assert held_ms < 2_000


@pytest.mark.parametrize("ending", ENDINGS)
def test_failover_that_outlasts_the_hold_passes_within_the_limit(play, ending):
    verdict, held_ms = play(
        f"steps = [{STEADY}, {LEADER_PAUSED}, {ENDINGS[ending]}]",
        SLOW_FAILOVER,
        "thresholds = { max_downtime_ms = 20000, new_leader = true }",
    )
    assert verdict.ruling is Ruling.PASS, verdict.rows
    downtime_ms = verdict.figures.longest_gap_ms
    assert 2_000 < downtime_ms < held_ms < downtime_ms + 3_000


def test_services_are_probed_only_after_a_failover_that_the_limit_allows(play):
    probe = '{ do = "services", within_s = 0.5 }'
    verdict, _ = play(
        f'steps = [{STEADY}, {LEADER_PAUSED}, {probe}, "heal", {STEADY}]',
        SLOW_FAILOVER,
        "thresholds = { max_downtime_ms = 20000, services = 7 }",
    )
    assert verdict.ruling is Ruling.PASS, verdict.rows


def test_fault_without_an_outage_is_not_prolonged(play):
    fault = '{ do = "kill", target = "follower" }, { do = "hold", for_s = 3 }'
    steps = f'steps = [{STEADY}, {fault}, "heal", {STEADY}]'
    _, usual_ms = play(steps)
    verdict, held_ms = play(steps, "thresholds.max_downtime_ms = 20000")
    assert (verdict.ruling, held_ms) == (Ruling.PASS, usual_ms)
