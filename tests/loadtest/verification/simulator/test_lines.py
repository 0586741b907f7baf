"""Simulated clusters in which a line to the acquirer fails."""

from dataclasses import replace

import msgspec
import pytest

from coordinator.monitor.settings import Mode, Switching
from loadtest.verification.simulator.faults.generator import FAST_TIMINGS
from loadtest.verification.simulator.faults.nemesis import FaultScheduler
from loadtest.verification.simulator.plan import (
    AcquirerProfile,
    AcquirerSetup,
    At,
    Fault,
    FaultKind,
    Setup,
    Target,
)
from loadtest.verification.simulator.world import World
from node.replication.membership import Change
from node.settings import Acquirer

CUT_MS = 1_500
CARDS = Acquirer("cards", "cards", ("CREDIT", "UNIONPAY", "DCC", "J_DEBIT"), timeout_ms=800)
ONE_SITE = Setup(
    {"a": ("a1", "a2", "a3")},
    2,
    FAST_TIMINGS,
    terminals=3,
    rate=4.0,
    acquirers=(AcquirerSetup(CARDS),),
)
TWO_SITES = replace(ONE_SITE, sites={"a": ("a1", "a2"), "b": ("b1", "b2")})
REFUSED, SILENT = FaultKind.REFUSED_BY_ACQUIRERS, FaultKind.CUT_ACQUIRERS


class Run:
    """A finished run: who began to serve after the first fault, and what the nodes logged."""

    def __init__(self, setup, faults, for_ms):
        world = World(1, setup)
        FaultScheduler(world, faults)
        world.begin()
        world.run(CUT_MS)
        self.first = next(name for name, node in world.nodes.items() if is_serving(node))
        logged = {name: len(node.log) for name, node in world.nodes.items()}
        world.run(CUT_MS + for_ms)
        events = sorted(
            (at_ms, name, event.kind, event.detail)
            for name, node in world.nodes.items()
            for at_ms, event in node.log[logged[name] :]
        )
        self.leaders = [name for _, name, kind, _ in events if kind == "serving"]
        self.details = " ".join(detail for *_, detail in events)
        self.links = {
            name: node.running.payments.links["cards"].counts for name, node in world.nodes.items()
        }
        world.close()


def is_serving(node):
    return node.running.engine.is_serving()


def cut(what, target, for_ms=60_000, at_ms=CUT_MS):
    return Fault(At(at_ms), what, target, for_ms)


def one_site(**settings):
    """Return three nodes that do not watch for slow nodes, with these settings of the acquirer."""
    acquirer = AcquirerSetup(msgspec.structs.replace(CARDS, **settings))
    timings = msgspec.structs.replace(FAST_TIMINGS, slow_node_ms=0)
    return replace(ONE_SITE, timings=timings, acquirers=(acquirer,))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("what", "repeats", "approves_ms"),
    [(REFUSED, False, 2_000), (SILENT, True, 3_000), (SILENT, False, 6_500)],
)
def test_Q10_leader_without_a_link_hands_over_once(what, repeats, approves_ms):
    setup = replace(one_site(repeats=repeats, timeout_ms=5_000), terminals=8, rate=8.0)
    run = Run(setup, [cut(what, Target.LEADER)], approves_ms)
    (leader,) = run.leaders
    assert run.links[leader]["approved"]


@pytest.mark.soak(ci=True)
def test_Q10_stall_within_the_timeout_moves_nothing_if_payments_cannot_be_repeated():
    run = Run(one_site(timeout_ms=5_000), [cut(SILENT, Target.LEADER, 4_000)], 5_500)
    assert run.leaders == []


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("what", "for_ms"), [(REFUSED, 1_300), (REFUSED, 3_300), (SILENT, 1_700), (SILENT, 3_300)]
)
def test_Q10_nothing_moves_during_or_after_an_outage_for_everyone(what, for_ms):
    run = Run(one_site(repeats=True), [cut(what, Target.ACTIVE_SITE, for_ms)], for_ms + 2_000)
    assert run.leaders == []


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("mode", "sites"), [(Mode.AUTOMATIC, ["b"]), (Mode.MANUAL, [])])
def test_Q10_switching_mode_decides_if_only_the_standby_site_has_a_link(mode, sites):
    setup = replace(TWO_SITES, switching=Switching(mode))
    run = Run(setup, [cut(REFUSED, Target.ACTIVE_SITE)], 3_500)
    assert [leader[0] for leader in run.leaders] == sites
    assert "only site b has a link" in run.details


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("has_link", "sites"), [(True, ["b"]), (False, [])])
def test_H4_slow_site_is_left_only_for_a_standby_with_its_links(has_link, sites):
    faults = [Fault(At(CUT_MS), FaultKind.DISK_SLOW, Target.ACTIVE_SITE, 60_000, magnitude=50)]
    if not has_link:
        faults.append(cut(REFUSED, Target.STANDBY_SITE))
    run = Run(replace(TWO_SITES, switching=Switching()), faults, 12_000)
    assert [leader[0] for leader in run.leaders] == sites
    assert "site a is slow" in run.details


@pytest.mark.soak(ci=True)
def test_Q10_leadership_does_not_circle_if_each_leader_loses_its_line():
    faults = [cut(REFUSED, Target.LEADER, 1_500, CUT_MS + 2_000 * turn) for turn in range(4)]
    run = Run(ONE_SITE, faults, 8_000)
    assert sorted([run.first, *run.leaders]) == ["a1", "a2", "a3"]


SLOW_DISK = Fault(At(CUT_MS), FaultKind.DISK_SLOW, Target.LEADER, 60_000, magnitude=60.0)


@pytest.mark.soak(ci=True)
def test_H3_slow_leader_first_waits_for_the_payments_that_cannot_be_repeated():
    acquirer = AcquirerSetup(CARDS, AcquirerProfile(min_ms=400, max_ms=400))
    setup = replace(ONE_SITE, terminals=12, rate=25.0, acquirers=(acquirer,))
    run = Run(setup, [SLOW_DISK], 4_500)
    assert (len(run.leaders), "is slow" in run.details) == (1, True)
    assert not any(counts["orphans_given_up"] for counts in run.links.values())


@pytest.mark.soak
def test_H3_slow_leader_hands_over_although_its_payments_outlast_the_wait():
    acquirer = AcquirerSetup(
        msgspec.structs.replace(CARDS, timeout_ms=5_000),
        AcquirerProfile(min_ms=3_000, max_ms=3_000),
    )
    setup = replace(ONE_SITE, terminals=40, rate=25.0, acquirers=(acquirer,))
    assert len(Run(setup, [SLOW_DISK], 3_600).leaders) == 1


def test_H3_slow_leader_with_links_hands_over_while_etcd_leaves_its_change_open(monkeypatch):
    monkeypatch.setattr(Change, "_send", lambda change, now: setattr(change, "sent_at", now))
    faults = [cut(FaultKind.PAUSE, Target.FOLLOWER, 1_000), replace(SLOW_DISK, when=At(3_000))]
    run = Run(ONE_SITE, faults, 4_500)
    assert (len(run.leaders), "started: evict" in run.details) == (1, True)


def test_H3_slow_leader_stays_if_no_peer_has_its_link():
    faults = [replace(cut(REFUSED, Target.FOLLOWER), pick=pick) for pick in (0, 1)]
    run = Run(replace(ONE_SITE, rate=15.0), [*faults, SLOW_DISK], 4_500)
    assert (run.leaders, "is slow" in run.details) == ([], True)
