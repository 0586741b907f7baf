"""Operators of a simulated day: what they ask for, and what they give up."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from coordinator.monitor.site_health import ProbeResult
from coordinator.records import PROBE_KEY, Reach
from kessai_wire.control_pb2 import FenceReply
from loadtest.simulator.coordinators import SimProbeChannel
from loadtest.simulator.events import EventKind
from loadtest.simulator.grpc import CallFailed
from loadtest.simulator.node import call
from tests.loadtest.simulator.day import A, B, Day


class Ruled(Day):
    """What operators see of a day, and do to it."""

    def degrade(self) -> None:
        """The sites no longer hear each other, and site a goes on alone (S5)."""
        network = self.network
        network.cut_links(network.between(A, B) | network.between(B, A), "sites cut")
        self.go(6_000)
        assert not self.configuration.in_sync["b"]

    def fence(self, epoch: int) -> dict[str, FenceReply | CallFailed]:
        """What every node says to an operator's fence at `epoch`."""
        answers: dict[str, FenceReply | CallFailed] = {}

        async def ask(node: str) -> None:
            try:
                answers[node] = await call(
                    self, "desk", node, "fence", lambda process: process.engine.fence(epoch), 5
                )
            except CallFailed as problem:
                answers[node] = problem

        async def ask_all() -> None:
            await asyncio.gather(*map(ask, self.nodes))

        loop = self.operator.loop
        assert loop is not None
        asking: list[asyncio.Task[None]] = []
        loop.enter(lambda: asking.append(loop.create_task(ask_all())))
        self.go(6_000)
        assert len(answers) == 6
        return answers


@pytest.fixture
def day() -> Iterator[Ruled]:
    """A day on which only operators switch."""
    made = Ruled()
    yield made
    made.close()


def test_operator_switchover_succeeds_with_or_without_a_live_leader(day: Ruled) -> None:
    day.operator.switch("b")
    day.go(2_000)
    assert day.configuration.active_site == "b"
    day.operator.switch("b")
    day.go(1_000)
    assert "site b is already active" in day.said(EventKind.REFUSED)[0]
    day.lose(B)
    day.operator.switch("a")
    day.go(8_000)
    assert day.configuration.active_site == "a"
    assert day.leader() in A


def test_forced_promotion_discards_the_old_site_and_lists_lost_payments(day: Ruled) -> None:
    day.operator.promote("b")
    day.go(2_000)
    assert "nothing would be lost" in day.said(EventKind.REFUSED)[0]
    assert day.configuration.active_site == "a"
    day.degrade()
    day.operator.promote("b")
    day.operator.promote("b")  # they do one thing at a time
    day.go(8_000)
    (loss,) = day.operator.losses
    assert day.configuration.active_site == "b"
    assert {replica.node for replica in day.configuration.given_up} == set(A)
    assert loss.listed is not None
    assert loss.settled
    assert loss.settled <= loss.listed
    assert len(day.said(EventKind.PROMOTED)) == 1
    assert "site b is already active" in day.said(EventKind.REFUSED)[1]


def test_X4_fence_is_refused_for_an_epoch_that_no_promotion_reserved(day: Ruled) -> None:
    """Whoever vowed to obey nobody below 2^63 could never follow a leader again."""
    for epoch in (2**63, day.etcd.epoch + 1):
        answers = day.fence(epoch).values()
        assert not any(isinstance(each, CallFailed) or each.promised for each in answers)
    day.lose([day.leader()])
    day.go(5_000)
    line = SimProbeChannel(day, "watch-w", day.leader())
    loop = day.coordinators["w"].loop
    assert loop is not None
    asked: list[asyncio.Task[ProbeResult]] = []
    loop.enter(lambda: asked.append(loop.create_task(line.inquire(PROBE_KEY, 1))))
    day.go(1_500)
    assert asked[0].result() == ProbeResult(Reach.SERVES)


def test_X4_fence_is_refused_while_etcd_is_unavailable(day: Ruled) -> None:
    day.etcd.begin_outage()
    answers = day.fence(2**63)
    assert all("cannot verify epoch" in str(each) for each in answers.values())
