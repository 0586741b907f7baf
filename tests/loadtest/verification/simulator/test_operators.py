"""Simulated operator commands: switchover, forced promotion and fencing."""

import asyncio
from collections.abc import Iterator

import pytest

from coordinator.monitor.site_health import ProbeResult
from coordinator.records import PROBE_KEY, Reach
from kessai_wire.control_pb2 import FenceReply
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.coordinators import SimProbeChannel
from loadtest.verification.simulator.hosts.grpc import CallFailed
from loadtest.verification.simulator.hosts.node import call
from tests.loadtest.verification.simulator.two_sites import A, B, TwoSiteSimulation


class OperatedSimulation(TwoSiteSimulation):
    """A simulation with helpers for partitioning the sites and fencing the nodes."""

    def degrade(self) -> None:
        """Partition the sites, and wait until site a continues alone (S5)."""
        network = self.network
        network.cut_links(network.between(A, B) | network.between(B, A), "sites cut")
        self.advance(6_000)
        assert not self.configuration.in_sync["b"]

    def fence(self, epoch: int) -> dict[str, FenceReply | CallFailed]:
        """Return each node's response to an operator's fence at `epoch`."""
        answers: dict[str, FenceReply | CallFailed] = {}

        async def fence_node(node: str) -> None:
            try:
                answers[node] = await call(
                    self, "desk", node, "fence", lambda process: process.engine.fence(epoch), 5
                )
            except CallFailed as problem:
                answers[node] = problem

        async def fence_all() -> None:
            await asyncio.gather(*map(fence_node, self.nodes))

        loop = self.operator.loop
        assert loop is not None
        asking: list[asyncio.Task[None]] = []
        loop.enter(lambda: asking.append(loop.create_task(fence_all())))
        self.advance(6_000)
        assert len(answers) == 6
        return answers


@pytest.fixture
def simulation() -> Iterator[OperatedSimulation]:
    """A cluster without automatic site failover."""
    made = OperatedSimulation()
    yield made
    made.close()


@pytest.mark.soak(ci=True)
def test_operator_switchover_succeeds_with_or_without_a_live_leader(
    simulation: OperatedSimulation,
) -> None:
    simulation.operator.switch("b")
    simulation.advance(2_000)
    assert simulation.configuration.active_site == "b"
    simulation.operator.switch("b")
    simulation.advance(1_000)
    assert "site b is already active" in simulation.event_details(EventKind.REFUSED)[0]
    simulation.crash_nodes(B)
    simulation.operator.switch("a")
    simulation.advance(8_000)
    assert simulation.configuration.active_site == "a"
    assert simulation.leader() in A


@pytest.mark.soak(ci=True)
def test_forced_promotion_discards_the_old_site_and_lists_lost_payments(
    simulation: OperatedSimulation,
) -> None:
    """A forced failover to a stale site drops the old site's replicas and lists lost payments."""
    simulation.operator.promote("b")
    simulation.advance(2_000)
    assert "nothing would be lost" in simulation.event_details(EventKind.REFUSED)[0]
    assert simulation.configuration.active_site == "a"
    simulation.degrade()
    simulation.operator.promote("b")
    simulation.operator.promote("b")  # they do one thing at a time
    simulation.advance(8_000)
    (loss,) = simulation.operator.losses
    assert simulation.configuration.active_site == "b"
    assert {replica.node for replica in simulation.configuration.given_up} == set(A)
    assert loss.listed is not None
    assert loss.settled
    assert loss.settled <= loss.listed
    assert len(simulation.event_details(EventKind.PROMOTED)) == 1
    assert "site b is already active" in simulation.event_details(EventKind.REFUSED)[1]


@pytest.mark.soak
def test_X4_node_refuses_fencing_at_an_epoch_that_no_site_promotion_reserved(
    simulation: OperatedSimulation,
) -> None:
    """A node accepts a forced failover's lockout only if etcd shows that one is in progress.

    A node that promised epoch 2^63 could never follow a leader again.
    """
    for epoch in (2**63, simulation.etcd.epoch + 1):
        answers = simulation.fence(epoch).values()
        assert not any(isinstance(each, CallFailed) or each.promised for each in answers)
    simulation.crash_nodes([simulation.leader()])
    simulation.advance(5_000)
    line = SimProbeChannel(simulation, "watch-w", simulation.leader())
    loop = simulation.coordinators["w"].loop
    assert loop is not None
    asked: list[asyncio.Task[ProbeResult]] = []
    loop.enter(lambda: asked.append(loop.create_task(line.inquire(PROBE_KEY, 1))))
    simulation.advance(1_500)
    assert asked[0].result() == ProbeResult(Reach.SERVES)


@pytest.mark.soak
def test_X4_node_refuses_fencing_while_etcd_is_unavailable(simulation: OperatedSimulation) -> None:
    """A node refuses a forced failover's lockout if it cannot verify it in etcd."""
    simulation.etcd.begin_outage()
    answers = simulation.fence(2**63)
    assert all("cannot verify epoch" in str(each) for each in answers.values())
