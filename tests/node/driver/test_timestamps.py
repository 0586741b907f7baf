"""Log entry timestamps (C3) when wall clocks are wrong or jump."""

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.configuration import ReplicaId
from coordinator.runtime.clocks import wall_ms
from node.ledger.commands import Receipt, Type
from node.replication.interface import Event
from node.replication.messages import Fence, Message, Promise
from node.timestamps import MAX_CLOCK_AHEAD_MS, TimestampSource
from tests.node.driver import alone
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Clocks:
    """A wall clock and a monotonic clock that the test controls."""

    def __init__(self, wall_ms: int = 100 * DAY_MS) -> None:
        self.wall_ms = wall_ms
        self.steady_ms = 7.5
        self.alarms: list[str] = []
        self.stamps = TimestampSource(
            lambda: self.wall_ms, lambda: self.steady_ms, self.alarms.append
        )

    def after(self, passed_ms: int, *, set_by_ms: int = 0) -> int:
        """Advance both clocks, step the wall clock by `set_by_ms`, and take a timestamp."""
        self.wall_ms += passed_ms + set_by_ms
        self.steady_ms += passed_ms
        return self.stamps.next()


def test_C3_timestamp_never_decreases_when_the_clock_is_set_back() -> None:
    clocks = Clocks()
    first = clocks.after(0)
    assert clocks.after(10, set_by_ms=-HOUR_MS) == first
    clocks.stamps.observe_applied(first + 5)
    assert clocks.after(10) == first + 5
    assert clocks.after(HOUR_MS) == first + 20


def test_C3_forward_clock_jump_is_ignored_and_raises_an_alarm() -> None:
    clocks = Clocks()
    first = clocks.after(0)
    assert clocks.after(1000, set_by_ms=8 * DAY_MS) == first + 1000
    assert clocks.after(HOUR_MS) == first + 1000 + HOUR_MS
    assert len(clocks.alarms) == 1
    assert clocks.after(1000, set_by_ms=-8 * DAY_MS) == first + 2000 + HOUR_MS
    clocks.after(1000, set_by_ms=8 * DAY_MS)
    assert len(clocks.alarms) == 2


def test_first_timestamp_after_days_of_downtime_follows_the_wall_clock() -> None:
    clocks = Clocks()
    clocks.stamps.observe_applied(clocks.wall_ms - 8 * DAY_MS)
    assert clocks.after(0) == clocks.wall_ms
    assert clocks.alarms == []


def test_C3_new_leader_with_a_fast_clock_continues_from_earlier_timestamps() -> None:
    """A new leader whose clock is days ahead keeps payment timestamps on the cluster's time."""
    clocks = Clocks()
    right_ms = clocks.wall_ms - 8 * DAY_MS
    clocks.stamps.observe_applied(right_ms)
    clocks.stamps.observe_leader(right_ms)
    assert clocks.after(14 * HOUR_MS) == right_ms + 14 * HOUR_MS
    assert len(clocks.alarms) == 1


def test_C3_slow_clock_of_the_previous_leader_does_not_delay_new_timestamps() -> None:
    """Payment timestamps catch up with real time after a leader with a slow clock is replaced.

    The slow leader keeps repeating the last timestamp of its own predecessor.
    """
    clocks = Clocks()
    last_ms = clocks.wall_ms
    clocks.stamps.observe_leader(last_ms)
    clocks.wall_ms += HOUR_MS
    clocks.steady_ms += HOUR_MS
    clocks.stamps.observe_leader(last_ms)
    assert clocks.after(0) == last_ms + HOUR_MS
    assert clocks.alarms == []


@given(st.lists(st.tuples(st.integers(0, HOUR_MS), st.integers(-30 * DAY_MS, 30 * DAY_MS))))
def test_C3_timestamps_stay_monotonic_and_bounded_under_random_clock_jumps(
    turns: list[tuple[int, int]],
) -> None:
    clocks = Clocks()
    last, due = clocks.after(0), clocks.wall_ms
    for passed_ms, set_by_ms in turns:
        due += passed_ms
        stamp = clocks.after(passed_ms, set_by_ms=set_by_ms)
        assert last <= stamp <= due + MAX_CLOCK_AHEAD_MS
        last = stamp


async def test_C3_brief_forward_clock_jump_does_not_expire_an_authorisation(
    tmp_path: Path,
) -> None:
    ahead_ms = 0
    told: list[Event] = []
    async with leading(tmp_path, lambda: wall_ms() + ahead_ms, told.append) as engine:
        hold = make_command(1, Type.AUTHORISE)
        await engine.submit(hold)
        ahead_ms = 8 * DAY_MS
        await engine.submit(make_command(2))
        ahead_ms = 0
        captured = await engine.submit(make_command(3, Type.CAPTURE, original_key=hold.key))
    assert isinstance(captured, Receipt)
    assert (captured.response_code, captured.reason) == ("00", "")
    assert [event.kind for event in told].count("alarm") == 1


def test_C3_leader_without_an_earlier_timestamp_checks_its_clock_against_its_peers() -> None:
    """After a full restart, a leader whose clock is far ahead uses its peers' time instead."""
    wrong, right = Clocks(9 * DAY_MS), Clocks(DAY_MS)
    for clocks, a1_ms in ((wrong, DAY_MS), (right, 9 * DAY_MS)):
        clocks.stamps.observe_peer_clock("a1", a1_ms)
        clocks.stamps.observe_peer_clock("ca", DAY_MS + 40)
        assert clocks.after(0) - DAY_MS in (0, 40)
    assert (len(wrong.alarms), right.alarms) == (1, [])


@pytest.mark.parametrize(("own_ms", "other_ms"), [(DAY_MS, 9 * DAY_MS), (9 * DAY_MS, DAY_MS)])
def test_C3_earlier_clock_is_used_when_two_nodes_disagree(own_ms: int, other_ms: int) -> None:
    clocks = Clocks(own_ms)
    clocks.stamps.observe_peer_clock("a2", other_ms)
    assert clocks.after(0) == DAY_MS


async def test_C3_promise_carries_the_peers_wall_clock_to_the_new_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower reports its wall clock to a new leader, which uses it to check its own."""
    promised: asyncio.Future[Promise] = asyncio.get_running_loop().create_future()
    answer = alone._answer

    def hear(said: Message) -> Message | None:
        if isinstance(said, Promise):
            promised.set_result(said)
        return answer(said)

    monkeypatch.setattr(alone, "_answer", hear)
    async with leading(tmp_path, lambda: wall_ms() + 8 * DAY_MS, peers=("a2", "a3")) as engine:
        receipt = await engine.submit(make_command(1))
        assert isinstance(receipt, Receipt)
        assert receipt.settled_at_ms < wall_ms() + DAY_MS
        engine.driver.receive(ReplicaId("a2", "da2"), (Fence(1000, 5),))
        async with asyncio.timeout(300):
            promise = await promised
    assert promise.wall_ms > wall_ms() + 7 * DAY_MS


def test_C3_reading_the_time_before_a_peer_is_heard_does_not_adopt_a_fast_clock():
    day_ms = 86_400_000
    stamps = TimestampSource(lambda: 1_000_000 + day_ms, lambda: 0.0, lambda alarm: None)
    assert stamps.peek() == 1_000_000 + day_ms
    stamps.observe_leader(1_000_000)
    assert stamps.peek() == stamps.next() == 1_000_000
