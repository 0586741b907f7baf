"""Health checks and failover between etcd members (`MemberSelector`)."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from coordinator.etcd import endpoints as etcd_endpoints
from coordinator.etcd.endpoints import MemberSelector
from coordinator.keyvalue import Unavailable
from tests.coordinator.conftest import PATIENCE_S
from tests.node.acquirers.front_harness import in_virtual_time
from tests.waiting import until_async

SOON_S = 0.02


class Cluster:
    """Fake etcd members, each of which responds, refuses or hangs."""

    def __init__(self) -> None:
        self.answering: set[str] = set()
        self.refusing: set[str] = set()
        self.looks: Counter[str] = Counter()
        self.defect: Exception | None = None
        self._changed = asyncio.Event()

    async def look(self, member: str) -> None:
        """Simulate a health check of one fake etcd member."""
        self.looks[member] += 1
        if self.defect is not None:
            raise self.defect
        while member not in self.answering:
            if member in self.refusing:
                raise Unavailable(f"{member}: no leader")
            self._changed.clear()
            await self._changed.wait()

    async def wait_for_checks(self, member: str, times: int) -> None:
        await until_async(lambda: self.looks[member] >= times)

    def answer(self, *members: str) -> None:
        """Set the fake etcd members that respond to health checks."""
        self.answering = set(members)
        self._changed.set()

    def refuse(self, *members: str) -> None:
        """Set the fake etcd members that refuse health checks."""
        self.refusing = set(members)
        self._changed.set()


@pytest.fixture
def cluster() -> Cluster:
    """Fake etcd members that all hang at first."""
    return Cluster()


@pytest_asyncio.fixture
async def selector(cluster: Cluster) -> AsyncIterator[MemberSelector[str]]:
    """A selector over three members, with `a` in use."""
    selector = MemberSelector(("a", "b", "c"), cluster.look, SOON_S)
    async with asyncio.timeout(PATIENCE_S):
        yield selector
    await selector.close()


async def test_healthy_current_etcd_member_is_checked_only_once(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    cluster.answer("a", "b", "c")
    assert [await selector.healthy_member() for _ in range(2)] == ["a", "a"]
    assert cluster.looks == {"a": 1}


async def test_etcd_member_is_not_health_checked_right_after_a_successful_request(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    """The client skips the health check of an etcd server that has just answered a request."""
    selector.record_success("a")
    assert await selector.healthy_member() == "a"
    selector.record_success("b")  # late, from one that has been left
    assert selector.in_use == "a"
    assert not cluster.looks


async def test_member_selector_fails_over_if_the_current_etcd_member_is_unresponsive(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    left = selector.switched
    cluster.answer("c")
    assert await selector.healthy_member() == "c"
    assert selector.in_use == "c"
    assert left.done()
    assert not selector.switched.done()
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}


async def test_member_selector_fails_over_at_once_if_the_current_etcd_member_refuses(
    cluster: Cluster,
) -> None:
    cluster.refuse("a")
    cluster.answer("b")
    selector = MemberSelector(("a", "b"), cluster.look, 2 * PATIENCE_S)
    async with asyncio.timeout(PATIENCE_S):
        assert await selector.healthy_member() == "b"


async def test_slow_etcd_member_stays_in_use_if_it_responds_first(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    waiting = asyncio.ensure_future(selector.healthy_member())
    await cluster.wait_for_checks("c", 1)
    left = selector.switched
    cluster.answer("a")
    assert await waiting == "a"
    assert not left.done()


async def test_suspected_etcd_member_stays_in_use_if_no_other_responds(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    """After a failed request, the client keeps its etcd member if that is the only healthy one."""
    cluster.answer("a")
    selector.record_failure("a")
    left = selector.switched
    assert await selector.healthy_member() == "a"
    assert await selector.healthy_member() == "a"
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}
    assert not left.done()


async def test_error_lists_each_etcd_members_reason_if_all_are_unavailable(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    cluster.refuse("a", "b", "c")
    with pytest.raises(Unavailable, match="a: no leader; b: no leader; c: no leader"):
        await selector.healthy_member()
    assert selector.in_use == "a"


async def test_concurrent_callers_share_one_search_for_a_healthy_etcd_member(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    asking = [asyncio.ensure_future(selector.healthy_member()) for _ in range(5)]
    await asyncio.sleep(0)
    asking[0].cancel()
    await asyncio.sleep(0)
    cluster.answer("b")
    assert await asyncio.gather(*asking[1:]) == ["b"] * 4
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}


async def test_background_etcd_health_checks_run_only_while_enabled(
    cluster: Cluster, selector: MemberSelector[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_endpoints, "CHECK_INTERVAL_S", 0.0)
    cluster.answer("a")
    tending = asyncio.ensure_future(selector.run_health_checks())
    for _ in range(10):
        await asyncio.sleep(0)
    assert not cluster.looks
    selector.set_health_checks(True)
    await cluster.wait_for_checks("a", 3)
    selector.set_health_checks(False)
    for _ in range(10):
        await asyncio.sleep(0)
    looks = dict(cluster.looks)  # of others, too, where this machine is slow
    for _ in range(10):
        await asyncio.sleep(0)
    assert cluster.looks == looks
    tending.cancel()


async def test_background_etcd_health_checks_fail_over_before_the_next_request(
    cluster: Cluster, selector: MemberSelector[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_endpoints, "CHECK_INTERVAL_S", 0.0)
    cluster.answer("a")
    await selector.healthy_member()
    selector.set_health_checks(True)
    cluster.answer()
    cluster.refuse("a", "b")
    tending = asyncio.ensure_future(selector.run_health_checks())
    left = selector.switched
    await cluster.wait_for_checks("c", 1)
    cluster.answer("c")
    await left
    assert selector.in_use == "c"
    tending.cancel()


async def test_unexpected_exception_in_an_etcd_health_check_propagates(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    cluster.defect = ZeroDivisionError()
    with pytest.raises(ZeroDivisionError):
        await selector.healthy_member()


async def test_closing_the_etcd_member_selector_cancels_callers_waiting_for_a_member(
    cluster: Cluster, selector: MemberSelector[str]
) -> None:
    waiting = asyncio.ensure_future(selector.healthy_member())
    await cluster.wait_for_checks("c", 1)
    await selector.close()
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def fail_to_find_a_member(selector, times):
    for _ in range(times):
        with pytest.raises(Unavailable, match="a: no leader"):
            await selector.healthy_member()


async def test_every_caller_searches_during_a_short_outage(cluster, selector, monkeypatch):
    monkeypatch.setattr(etcd_endpoints, "LONG_OUTAGE_S", PATIENCE_S)
    cluster.refuse("a", "b", "c")
    await fail_to_find_a_member(selector, 5)
    assert cluster.looks["a"] == 5


async def test_callers_share_the_last_error_between_the_searches_of_a_long_outage(
    cluster, selector, monkeypatch
):
    monkeypatch.setattr(etcd_endpoints, "LONG_OUTAGE_S", 0)
    monkeypatch.setattr(etcd_endpoints, "SEARCH_PAUSE_S", (PATIENCE_S, PATIENCE_S))
    cluster.refuse("a", "b", "c")
    await fail_to_find_a_member(selector, 5)
    assert cluster.looks["a"] == 1


async def test_long_outage_ends_at_the_next_search(cluster, selector, monkeypatch):
    monkeypatch.setattr(etcd_endpoints, "LONG_OUTAGE_S", 0)
    monkeypatch.setattr(etcd_endpoints, "SEARCH_PAUSE_S", (0.01, 0.02))
    monkeypatch.setattr(etcd_endpoints, "CHECK_INTERVAL_S", 0.01)
    cluster.refuse("a", "b", "c")
    await fail_to_find_a_member(selector, 1)
    cluster.answer("b")
    selector.set_health_checks(True)
    checks = asyncio.create_task(selector.run_health_checks())
    await selector.switched
    checks.cancel()
    assert await selector.healthy_member() == "b"


@pytest.mark.parametrize(("outage_s", "checked"), [(0, "abcd"), (10, "ab")])
@in_virtual_time
async def test_members_are_checked_in_turn_only_after_a_long_outage(outage_s, checked):
    cluster = Cluster()
    selector = MemberSelector("abcd", cluster.look, SOON_S)
    cluster.refuse(*"abcd")
    await fail_to_find_a_member(selector, 1)
    await asyncio.sleep(outage_s)
    cluster.looks.clear()
    cluster.answer(*"bcd")
    await selector.healthy_member()
    assert set(cluster.looks) == set(checked)


@pytest.mark.parametrize(
    ("check_s", "idle_s", "factor"),
    [(0, 0, 1), (SOON_S, 0, 3), (1, 0, etcd_endpoints.MAX_HEDGE_FACTOR), (1, 10, 1)],
)
@in_virtual_time
async def test_other_members_are_checked_later_only_just_after_a_slow_check(
    check_s, idle_s, factor
):
    takes_s = {"a": check_s, "b": 60}
    selector = MemberSelector("ab", lambda member: asyncio.sleep(takes_s[member]), SOON_S)
    await selector.healthy_member()
    await asyncio.sleep(idle_s)
    takes_s.update(a=60, b=0)
    clock = asyncio.get_running_loop().time
    began_s = clock()
    selector.set_health_checks(True)
    checks = asyncio.create_task(selector.run_health_checks())
    await selector.switched
    checks.cancel()
    assert clock() - began_s == pytest.approx(factor * SOON_S)
