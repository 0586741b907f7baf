"""The comparison of two sites' disks (H4), on detectors that exchange their reports."""

import math
import random

import pytest

from node.health.sites import SlowSiteDetector

SITES = {f"{site}{number}": site for site in "ab" for number in (1, 2, 3)}
FAST, SLOW, DOWN = (1, 1, 1), (100, 100, 100), (None, None, None)
STEP_MS = 250


class Sites:
    """Six detectors. An fsync time of None is a node that is down, and 0 one that is idle."""

    def __init__(self, limit_ms=40, a=FAST, b=FAST):
        self.nodes = {name: SlowSiteDetector(name, SITES, limit_ms) for name in SITES}
        self.active = "a"
        self.now = 0
        self.run(7, a, b)

    def run(self, seconds, a, b, allowance_ms=0):
        """Run with these fsync times, and return every site that a node has found to be slow."""
        found = set()
        running = {name: ms for name, ms in zip(SITES, a + b, strict=True) if ms is not None}
        for _ in range(int(1000 * seconds / STEP_MS)):
            self.now += STEP_MS
            for name, sync_ms in running.items():
                node = self.nodes[name]
                if sync_ms:
                    node.record_sync(sync_ms, allowance_ms, self.now)
                node.update(self.active, self.now)
                report = node.report()
                found.add(report.slow_site)
                for peer in running.keys() - {name}:
                    if node.is_comparing or SITES[peer] == SITES[name]:
                        self.nodes[peer].receive(name, report, self.now)
        return found - {""}

    def restart(self, *names):
        self.nodes.update({name: SlowSiteDetector(name, SITES, 40) for name in names})

    def switch_over_to_a(self):
        self.active = "a"
        self.run(4, SLOW, FAST)

    @property
    def verdicts(self):
        """The different answers of the nodes to whether the slow site has failed."""
        return {node.has_failed for node in self.nodes.values()}

    @property
    def failed(self):
        return sorted(self.nodes["b1"].find_failed_nodes())


@pytest.fixture
def failed_over():
    sites = Sites()
    sites.run(8, SLOW, FAST)
    sites.active = "b"
    sites.run(1, SLOW, FAST)
    return sites


@pytest.mark.parametrize(
    ("a", "b", "slow"),
    [
        ((40, 40, 40), (10, 10, 10), "a"),
        ((39, 39, 39), FAST, ""),
        ((40, 40, 40), (11, 11, 11), ""),
        (FAST, SLOW, "b"),
        (SLOW, SLOW, ""),
        ((900, 900, 900), (40, 40, 40), ""),
        ((100, 1, 1), FAST, ""),
        ((1, 100, 100), FAST, "a"),
        ((1, 100, None), FAST, "a"),
        (SLOW, (1, 1, 100), "a"),
        (SLOW, (1, 100, 100), ""),
        (SLOW, DOWN, ""),
    ],
)
def test_H4_site_is_slow_if_half_of_its_disks_are_and_the_other_site_is_fast(a, b, slow):
    assert Sites().run(15, a, b) == set(slow)


@pytest.mark.parametrize("offset_s", [0, 0.25, 0.5, 0.75])
@pytest.mark.parametrize("afterwards", [FAST, (0, 0, 0)])
def test_H4_stall_of_under_5_s_is_no_evidence(offset_s, afterwards):
    sites = Sites()
    sites.run(offset_s, FAST, FAST)
    assert not sites.run(4.75, SLOW, FAST) | sites.run(8, afterwards, afterwards)


@pytest.mark.parametrize(("allowance_ms", "slow"), [(60, "a"), (61, ""), (math.inf, "")])
def test_H4_time_that_the_nodes_own_work_explains_is_no_evidence(allowance_ms, slow):
    assert Sites().run(8, SLOW, FAST, allowance_ms) == set(slow)


def test_limit_of_0_turns_the_comparison_off():
    assert not Sites(0).run(8, SLOW, FAST)


def test_brief_absence_beside_one_slow_disk_is_no_slow_site():
    sites = Sites()
    assert not sites.run(15, (100, 1, 1), FAST) | sites.run(4, (100, 1, None), FAST)


def test_H4_site_that_becomes_slow_as_the_standby_has_not_failed():
    sites = Sites()
    sites.active = "b"
    assert (sites.run(8, SLOW, FAST), sites.failed) == ({"a"}, [])


@pytest.mark.parametrize(
    ("restarted", "failed"), [("b1 b2 b3", "a1 a2 a3"), ("a1", "a1 a2 a3"), ("a1 a2", "")]
)
def test_H4_site_stays_failed_until_most_of_its_own_nodes_restart(failed_over, restarted, failed):
    failed_over.run(20, DOWN, FAST)
    failed_over.restart(*restarted.split())
    failed_over.run(8, SLOW, FAST)
    assert failed_over.failed == failed.split()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("usual_ms", [30, 50, 200])
def test_H4_disks_of_their_usual_speed_never_fail(usual_ms):
    """Anything else may happen: moves, restarts, outages, idle times and a slow other site."""
    rng = random.Random(usual_ms)
    sites = Sites(a=(usual_ms,) * 3)
    for _ in range(100):
        sites.active = rng.choice("aab")
        sites.restart(*rng.sample(sorted(SITES), rng.choice([0, 0, 0, 1, 3, 6])))
        a = (rng.choice([None, 0, usual_ms, 1.9 * usual_ms]),) * 3
        sites.run(rng.choice([0.25, 3, 8]), a, rng.choice([FAST, FAST, SLOW, DOWN]))
        assert not any(n.has_failed and n.diagnosis.site == "a" for n in sites.nodes.values())


def test_failed_site_is_kept_out_only_while_the_other_is_not_slow_too(failed_over):
    failed_over.run(8, SLOW, SLOW)
    assert not failed_over.failed
    failed_over.run(2, SLOW, FAST)
    assert failed_over.failed


def test_repair_ends_the_diagnosis_and_the_reports_between_the_sites(failed_over):
    failed_over.run(4, FAST, FAST)
    assert failed_over.failed
    failed_over.run(10, FAST, FAST)
    assert not any(node.diagnosis or node.is_comparing for node in failed_over.nodes.values())


def test_H4_site_that_is_slow_again_as_the_standby_has_not_failed_again(failed_over):
    for _ in range(6):
        failed_over.run(8, FAST, FAST)
        assert not failed_over.failed
        assert (failed_over.run(10, SLOW, FAST), failed_over.failed) == ({"a"}, [])


@pytest.fixture
def switched_over():
    """Return detectors after an operator's switchover from site b to the slow site a."""
    sites = Sites()
    sites.active = "b"
    sites.run(8, SLOW, FAST)
    sites.switch_over_to_a()
    return sites


@pytest.mark.parametrize(("sync_ms", "has_failed"), [(100, False), (199, False), (200, True)])
def test_H4_site_that_was_slow_when_it_became_active_fails_at_twice_that(
    switched_over, sync_ms, has_failed
):
    switched_over.run(10, (sync_ms,) * 3, FAST)
    assert switched_over.verdicts == {has_failed}


@pytest.mark.parametrize(("sync_ms", "has_failed"), [(199, False), (200, True)])
def test_H4_failed_site_need_not_become_faster_than_usual(switched_over, sync_ms, has_failed):
    switched_over.run(8, (300,) * 3, FAST)
    switched_over.active = "b"
    switched_over.run(8, (sync_ms,) * 3, FAST)
    assert switched_over.verdicts == {has_failed}


def test_repair_lowers_the_usual_time(switched_over):
    switched_over.run(8, FAST, FAST)
    switched_over.run(8, SLOW, FAST)
    assert switched_over.verdicts == {True}


def test_switchover_to_a_failed_site_stands(failed_over):
    failed_over.switch_over_to_a()
    assert failed_over.verdicts == {False}


@pytest.mark.parametrize(("fast_s", "has_failed"), [(0, False), (0.5, False), (1.5, True)])
def test_usual_time_is_not_taken_from_the_standby_or_from_a_few_writes(fast_s, has_failed):
    sites = Sites()
    sites.active = "b"
    sites.run(fast_s, FAST, FAST)
    sites.run(20, (0, 0, 0), (0, 0, 0))
    sites.run(10, FAST, SLOW)
    assert sites.verdicts == {has_failed}


@pytest.mark.parametrize(("spell_ms", "has_failed"), [(22, False), (1, True)])
def test_standbys_time_stays_usual_after_a_quiet_spell_but_not_after_a_repair(spell_ms, has_failed):
    sites = Sites(b=(50, 50, 50))
    sites.active = "b"
    sites.run(5, FAST, (spell_ms,) * 3)
    sites.run(20, FAST, (50, 50, 50))
    assert sites.verdicts == {has_failed}
