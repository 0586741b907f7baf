"""Health checks and failover between etcd members (`MemberSelector`)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from coordinator import etcd_endpoints
from coordinator.etcd_endpoints import MemberSelector
from coordinator.keyvalue import Unavailable
from tests.coordinator.conftest import PATIENCE_S, soon

SOON_S = 0.02


class Cluster:
    """Members by name; each answers, refuses, or says nothing at all."""

    def __init__(self) -> None:
        self.answering: set[str] = set()
        self.refusing: set[str] = set()
        self.looks: Counter[str] = Counter()
        self.defect: Exception | None = None
        self._changed = asyncio.Event()

    async def look(self, member: str) -> None:
        """What the finder does to learn whether `member` serves."""
        self.looks[member] += 1
        if self.defect is not None:
            raise self.defect
        while member not in self.answering:
            if member in self.refusing:
                raise Unavailable(f"{member}: no leader")
            self._changed.clear()
            await self._changed.wait()

    async def looked_at(self, member: str, times: int) -> None:
        await soon(lambda: self.looks[member] >= times)

    def answer(self, *members: str) -> None:
        self.answering = set(members)
        self._changed.set()

    def refuse(self, *members: str) -> None:
        self.refusing = set(members)
        self._changed.set()


@pytest.fixture
def cluster() -> Cluster:
    """Nobody says anything yet."""
    return Cluster()


@pytest_asyncio.fixture
async def finder(cluster: Cluster) -> AsyncIterator[MemberSelector[str]]:
    """Of three members, `a` in use."""
    finder = MemberSelector(("a", "b", "c"), cluster.look, SOON_S)
    async with asyncio.timeout(PATIENCE_S):
        yield finder
    await finder.close()


async def test_healthy_current_etcd_member_is_checked_only_once(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    cluster.answer("a", "b", "c")
    assert [await finder.serving() for _ in range(2)] == ["a", "a"]
    assert cluster.looks == {"a": 1}


async def test_successful_etcd_request_replaces_a_health_check(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    finder.heard("a")
    assert await finder.serving() == "a"
    finder.heard("b")  # late, from one that has been left
    assert finder.in_use == "a"
    assert not cluster.looks


async def test_selector_fails_over_if_the_current_etcd_member_is_unresponsive(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    left = finder.left
    cluster.answer("c")
    assert await finder.serving() == "c"
    assert finder.in_use == "c"
    assert left.done()
    assert not finder.left.done()
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}


async def test_selector_fails_over_without_delay_if_the_current_etcd_member_refuses(
    cluster: Cluster,
) -> None:
    cluster.refuse("a")
    cluster.answer("b")
    finder = MemberSelector(("a", "b"), cluster.look, 2 * PATIENCE_S)
    async with asyncio.timeout(PATIENCE_S):
        assert await finder.serving() == "b"


async def test_slow_etcd_member_stays_in_use_if_it_responds_first(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    waiting = asyncio.ensure_future(finder.serving())
    await cluster.looked_at("c", 1)
    left = finder.left
    cluster.answer("a")
    assert await waiting == "a"
    assert not left.done()


async def test_suspected_etcd_member_stays_in_use_if_no_other_responds(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    cluster.answer("a")
    finder.doubt("a")
    left = finder.left
    assert await finder.serving() == "a"
    assert await finder.serving() == "a"
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}
    assert not left.done()


async def test_error_lists_each_etcd_members_reason_if_all_are_unavailable(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    cluster.refuse("a", "b", "c")
    with pytest.raises(Unavailable, match="a: no leader; b: no leader; c: no leader"):
        await finder.serving()
    assert finder.in_use == "a"


async def test_concurrent_callers_share_one_search_for_a_healthy_etcd_member(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    asking = [asyncio.ensure_future(finder.serving()) for _ in range(5)]
    await asyncio.sleep(0)
    asking[0].cancel()
    await asyncio.sleep(0)
    cluster.answer("b")
    assert await asyncio.gather(*asking[1:]) == ["b"] * 4
    assert cluster.looks == {"a": 1, "b": 1, "c": 1}


async def test_background_health_checks_run_only_while_enabled(
    cluster: Cluster, finder: MemberSelector[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_endpoints, "CHECK_INTERVAL_S", 0.0)
    cluster.answer("a")
    tending = asyncio.ensure_future(finder.tend())
    for _ in range(10):
        await asyncio.sleep(0)
    assert not cluster.looks
    finder.watch_closely(True)
    await cluster.looked_at("a", 3)
    finder.watch_closely(False)
    for _ in range(10):
        await asyncio.sleep(0)
    looks = dict(cluster.looks)  # of others, too, where this machine is slow
    for _ in range(10):
        await asyncio.sleep(0)
    assert cluster.looks == looks
    tending.cancel()


async def test_background_health_checks_fail_over_before_the_next_request(
    cluster: Cluster, finder: MemberSelector[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_endpoints, "CHECK_INTERVAL_S", 0.0)
    cluster.answer("a")
    await finder.serving()
    finder.watch_closely(True)
    cluster.answer()
    cluster.refuse("a", "b")
    tending = asyncio.ensure_future(finder.tend())
    left = finder.left
    await cluster.looked_at("c", 1)
    cluster.answer("c")
    await left
    assert finder.in_use == "c"
    tending.cancel()


async def test_unexpected_exception_in_a_health_check_propagates(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    cluster.defect = ZeroDivisionError()
    with pytest.raises(ZeroDivisionError):
        await finder.serving()


async def test_closing_the_selector_cancels_the_search_and_its_waiters(
    cluster: Cluster, finder: MemberSelector[str]
) -> None:
    waiting = asyncio.ensure_future(finder.serving())
    await cluster.looked_at("c", 1)
    await finder.close()
    with pytest.raises(asyncio.CancelledError):
        await waiting
