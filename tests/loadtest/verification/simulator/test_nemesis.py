"""Faults start at their time or trigger, hit their targets and end on schedule."""

from collections.abc import Iterator
from typing import Any

import pytest

from coordinator.configuration import Configuration, ReplicaId
from loadtest.verification.simulator.events import EventKind, ProtocolPoint
from loadtest.verification.simulator.faults.injector import FaultInjector, resolve_target
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Target, Trigger
from loadtest.verification.simulator.world import why_unavailable, why_unrecoverable
from tests.loadtest.verification.simulator.two_sites import TwoSiteSimulation


def event_kinds(
    simulation: TwoSiteSimulation, who: str, from_ms: float = 2_000.0, to_ms: float = 1e9
) -> list[EventKind]:
    """Return the kinds of the events in a time range on hosts whose names start with `who`."""
    return [
        t.kind for t in simulation.emitted if t.who.startswith(who) and from_ms <= t.at_ms < to_ms
    ]


@pytest.fixture(scope="module")
def fault_free() -> Iterator[TwoSiteSimulation]:
    """Yield a two-site simulation without faults."""
    simulation = TwoSiteSimulation()
    yield simulation
    simulation.close()


EXPECTED_EVENTS = {
    FaultKind.CRASH: [EventKind.CRASH, EventKind.RESTART],
    FaultKind.STOP: [EventKind.CRASH, EventKind.RESTART],
    FaultKind.PAUSE: [EventKind.PAUSE, EventKind.WAKE],
    FaultKind.BUSY: [EventKind.PAUSE, EventKind.WAKE, EventKind.PAUSE, EventKind.WAKE],
    FaultKind.LOSE_DISK: [EventKind.CRASH, EventKind.RESTART],
    FaultKind.LIE: [EventKind.CRASH, EventKind.RESTART],
    FaultKind.DISK_ERROR: [EventKind.DISK_FAILED],
    FaultKind.DISK_FULL: [EventKind.DISK_FULL],
    FaultKind.DISK_SLOW: [EventKind.DISK_SLOW],
    FaultKind.DISK_HANGS: [EventKind.DISK_SLOW],
    FaultKind.CUT_OFF: [EventKind.CUT, EventKind.MENDED],
    FaultKind.LEASE_ENDS: [EventKind.LEASE_EXPIRED],
    FaultKind.CLOCK_JUMP: [EventKind.CLOCK, EventKind.CLOCK],
    FaultKind.CLOCK_DRIFT: [EventKind.CLOCK, EventKind.CRASH, EventKind.RESTART],
}
"""The events that each fault causes on its target, in order. Others may come between."""


@pytest.mark.soak
def test_each_node_fault_starts_on_schedule_and_emits_its_events() -> None:
    """Each simulated node fault starts at its planned time and logs its expected events."""
    magnitude = {
        FaultKind.CLOCK_DRIFT: 0.1,
        FaultKind.DISK_SLOW: 20.0,
        FaultKind.BUSY: 60.0,
        FaultKind.CLOCK_JUMP: 1_000.0,
    }
    begins = {what: 3_000.0 + 2_000.0 * number for number, what in enumerate(EXPECTED_EVENTS)}
    simulation = TwoSiteSimulation(
        *(
            Fault(At(begins[what]), what, Target.FOLLOWER, 300, magnitude=magnitude.get(what, 0.0))
            for what in EXPECTED_EVENTS
        )
    )
    simulation.run(3_000.0 + 2_000.0 * len(EXPECTED_EVENTS))
    for injected in simulation.scheduler.injected:
        (name,) = injected.names
        what, at_ms = injected.fault.what, injected.at_ms
        assert at_ms == begins[what]
        told = iter(event_kinds(simulation, name, at_ms, at_ms + 1_500))
        assert all(kind in told for kind in EXPECTED_EVENTS[what]), what
    assert len(simulation.scheduler.injected) == len(EXPECTED_EVENTS)
    simulation.close()


def test_overlapping_etcd_and_link_faults_last_until_the_last_one_ends() -> None:
    simulation = TwoSiteSimulation(
        Fault(At(2_010), FaultKind.ETCD_AWAY, Target.ETCD, 100),
        Fault(At(2_050), FaultKind.ETCD_AWAY, Target.ETCD, 200),
        Fault(At(2_010), FaultKind.CUT_OFF, Target.STANDBY, 100),
        Fault(At(2_050), FaultKind.DUMB, Target.STANDBY, 200),
        Fault(At(2_500), FaultKind.UNHEARD, Target.ETCD, 100),
        Fault(At(2_500), FaultKind.LAGGING, Target.STANDBY, 100, magnitude=80),
    )
    simulation.run(2_200)
    others = [name for name in simulation.nodes if name != "b1"]
    assert EventKind.ETCD_BACK not in event_kinds(simulation, "etcd")
    assert set(simulation.network.cut) == {("b1", other) for other in others}
    simulation.run(2_300)
    assert EventKind.ETCD_BACK in event_kinds(simulation, "etcd")
    assert not simulation.network.cut
    simulation.run(2_550)
    assert simulation.etcd.profile.answer_lost == 1.0
    assert simulation.network.special["b1", "etcd"].max_ms == 80.0
    simulation.run(2_700)
    assert simulation.etcd.profile == simulation.setup.etcd
    assert simulation.network.special == {}
    simulation.close()


@pytest.mark.soak(ci=True)
def test_faults_fire_on_their_trigger_and_stop_after_healing() -> None:
    """Simulated faults start at their trigger event, and none starts after the final repair."""
    triggering = Fault(
        Trigger(ProtocolPoint.WOKEN, 2, 5.0, 2_100.0), FaultKind.PAUSE, Target.CUED, 10
    )
    simulation = TwoSiteSimulation(
        triggering,
        Fault(At(2_400), FaultKind.BUSY, Target.EVERYTHING, 5_000, magnitude=60),
        Fault(At(2_600), FaultKind.CRASH, Target.LEADER),
    )
    for at_ms, name in ((2_050, "b1"), (2_200, "b1"), (2_300, "b2")):  # the first is too early
        simulation.run(at_ms)
        simulation.nodes[name].pause()
        simulation.nodes[name].wake()
    assert simulation.scheduler.injected == []
    simulation.run(2_399)
    assert [(each.at_ms, each.names) for each in simulation.scheduler.injected] == [
        (2_305, ("b2",))
    ]
    simulation.run(2_500)
    for host in (*simulation.nodes, "watch-a"):
        assert EventKind.PAUSE in event_kinds(simulation, host, 2_400), host
    simulation.heal()
    simulation.run(4_000)
    assert len(simulation.scheduler.injected) == 2
    assert not {EventKind.PAUSE, EventKind.CRASH} & set(event_kinds(simulation, "", 2_501))
    simulation.close()


# --- whom -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("part", "pick", "names"),
    [
        (Target.LEADER, 0, "a1"),
        (Target.CUED, 0, "a2"),
        (Target.FOLLOWER, 0, "a3"),
        (Target.STANDBY, 0, "b1"),
        (Target.STANDBY, 4, "b2"),
        (Target.STANDBY_SITE, 0, "b1 b2 b3"),
        (Target.COORDINATOR, 1, "watch-b"),
        (Target.TERMINAL, 0, "t0000"),
    ],
)
def test_fault_targets_resolve_to_host_names(
    fault_free: TwoSiteSimulation, part: Target, pick: int, names: str
) -> None:
    assert resolve_target(fault_free, part, pick, triggering="a2") == tuple(names.split())


def configuration(**sets: str) -> Configuration:
    """Build a configuration with all nodes in sync, except where `sets` lists a site's members."""
    sets = {"a": "a1 a2 a3", "b": "b1 b2 b3", **sets}
    in_sync = {
        site: frozenset(ReplicaId(name, "disk1") for name in members.split())
        for site, members in sets.items()
    }
    return Configuration("test", "a", in_sync, 2)


@pytest.mark.parametrize(
    ("sets", "there", "why"),
    [
        ({}, "a1 a2 a3", ""),
        ({}, "a2 a3 b1 b2 b3", ""),
        ({}, "a3 b1 b2 b3", "no takeover quorum"),
        ({"a": "a1 a2", "b": ""}, "a1", "fewer copies than 2"),
        ({"a": "a1 a2"}, "a1 b1 b2 b3", ""),
    ],
)
def test_cluster_is_unavailable_without_a_takeover_quorum_or_enough_copies(
    sets: dict[str, Any], there: str, why: str
) -> None:
    """The simulator expects an outage only if no leader can be elected or too few disks remain."""
    left = {ReplicaId(name, "disk1") for name in there.split()}
    other_disks = {ReplicaId(name, "disk2") for name in ("a1", "a2", "a3")}  # are no members
    found = why_unavailable(configuration(**sets), left | other_disks)
    assert (why in found) if why else found == ""


def test_simulator_skips_a_disk_loss_fault_that_would_be_unrecoverable() -> None:
    """The simulator does not destroy a disk if the cluster could never recover from losing it."""
    simulation = TwoSiteSimulation(
        Fault(At(2_010), FaultKind.LIE, Target.FOLLOWER, 1_000),
        Fault(At(2_020), FaultKind.LOSE_DISK, Target.LEADER, 10),
        Fault(At(2_030), FaultKind.LOSE_DISK, Target.STANDBY, 10),
    )
    simulation.run(2_100)
    assert [each.names for each in simulation.scheduler.injected] == [("a2",), (), ("b1",)]
    simulation.nodes["a3"].disk.ignore_fsync()  # which counts while its process runs
    assert why_unrecoverable(simulation) == ""
    for name in ("a2", "a3"):
        simulation.nodes[name].crash()
    assert "no takeover quorum" in why_unrecoverable(simulation)
    simulation.close()


# --- links ----------------------------------------------------------------------------------------


def test_each_network_fault_cuts_the_expected_links(fault_free: TwoSiteSimulation) -> None:
    """Each simulated partition cuts only its own links: inbound, outbound, etcd or terminals."""

    def cut(what: FaultKind, *names: str) -> set[tuple[str, str]]:
        """Return the links that a fault of this kind cuts on the named hosts (default: a1)."""
        return FaultInjector(fault_free).links(what, names or ("a1",))

    others = [name for name in fault_free.nodes if name != "a1"]
    assert cut(FaultKind.DUMB) == {("a1", other) for other in others}
    assert cut(FaultKind.DEAF) == {(other, "a1") for other in others}
    assert cut(FaultKind.CUT_OFF) == cut(FaultKind.DUMB) | cut(FaultKind.DEAF)
    assert cut(FaultKind.CUT_ETCD) == {("a1", "etcd"), ("etcd", "a1")}
    assert cut(FaultKind.DEAF_TO_ETCD) == {("etcd", "a1")}
    assert cut(FaultKind.CUT_ONE) == {("a1", "a2")}
    outside = cut(FaultKind.CUT_TERMINALS)
    assert {("t0000", "a1"), ("a1", "t0001"), ("watch-a", "a1")} < outside
    assert all("a1" in link for link in outside)
    assert not any("etcd" in link or "a2" in link for link in outside)

    between = cut(FaultKind.CUT_OFF, "a1", "a2", "a3")
    assert len(between) == 18
    isolated = cut(FaultKind.ISOLATE, "a1", "a2", "a3")
    assert between < isolated
    assert {("a1", "etcd"), ("t0000", "a3"), ("watch-w", "a1"), ("etcd", "watch-a")} < isolated
    assert ("watch-a", "a1") not in isolated
