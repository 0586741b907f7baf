"""Selection, pinging and reconnection of the network paths to a peer."""

from __future__ import annotations

import pytest

from coordinator.settings import path_addresses
from node.transport.paths import (
    HALF_LIFE_MS,
    PING_INTERVAL_MS,
    REFUSED_MS,
    STUCK_MS,
    SWITCH_MARGIN_MS,
    PathSelector,
)

STEP_MS = 10.0


class Peer:
    """A peer behind three paths: each answers after `takes` milliseconds; None: it is silent."""

    def __init__(self, *takes: float | None) -> None:
        self.takes = list(takes)
        self.paths = PathSelector(len(takes))
        self.now = 0.0
        self.used: list[int] = []
        self.asked: list[int] = []
        self._under_way: list[tuple[float, int]] = []
        for number in range(len(takes)):
            self.paths.began(number)

    def runs(self, for_ms: float, *, sends: bool = True) -> list[int]:
        """Let time pass; which paths messages were sent over meanwhile, without repetitions."""
        used: list[int] = []
        end = self.now + for_ms
        while self.now < end:
            self.now += STEP_MS
            for at, number in [each for each in self._under_way if each[0] <= self.now]:
                self._under_way.remove((at, number))
                self.paths.answered(number, self.now)
            if sends:
                chosen = self.paths.choose(self.now)
                if not used or used[-1] != chosen:
                    used.append(chosen)
            for number in self.paths.ask(self.now):
                self.asked.append(number)
                takes = self.takes[number]
                if takes is not None:
                    self._under_way.append((self.now + takes, number))
        return used


def test_alternate_path_addresses_use_the_primary_port() -> None:
    assert path_addresses("198.18.1.1:7201", ()) == ("198.18.1.1:7201",)
    assert path_addresses("198.18.1.1:7201", ("198.18.65.1",)) == (
        "198.18.1.1:7201",
        "198.18.65.1:7201",
    )


def test_traffic_leaves_an_unresponsive_path_within_250_ms() -> None:
    peer = Peer(1, 1, 1)
    peer.runs(3_000)
    peer.takes[0] = None
    peer.runs(250)
    assert peer.runs(2_000) == [1]


def test_traffic_does_not_return_to_an_intermittently_slow_path() -> None:
    """Packet loss in a network switch appears as occasional late ping replies."""
    peer = Peer(1, 1, 1)
    used: list[int] = []
    for turn in range(40):
        peer.takes[:2] = (220, 220) if turn % 4 == 0 else (1, 1)
        used += peer.runs(250)
    left = used.index(2)
    assert set(used[left:]) == {2}


def test_selector_does_not_flap_between_paths_of_similar_latency() -> None:
    peer = Peer(1, 1, 1)
    used: list[int] = []
    for turn in range(40):
        peer.takes = [5.0 + 40 * ((turn + number) % 3) for number in range(3)]
        used += peer.runs(250)
    assert set(used) == {0}


def test_selector_neither_flaps_nor_reconnects_if_all_paths_are_unresponsive() -> None:
    peer = Peer(1, 1, 1)
    peer.runs(3_000)
    peer.takes = [None, None, None]
    assert len(peer.runs(10_000)) <= 3
    assert peer.paths.stuck(peer.now) == ()


def test_selector_leaves_a_closed_connection_immediately() -> None:
    peer = Peer(1, 1, 1)
    peer.paths.ended(0)
    assert peer.paths.choose(0) == 1
    peer.paths.ended(1)
    peer.paths.ended(2)
    assert not peer.paths.stand
    assert peer.paths.choose(0) == 1, "whoever sends has nowhere to send to"
    peer.paths.began(0)
    assert (peer.paths.stand, peer.paths.choose(0)) == (True, 0)


def test_only_the_active_path_is_pinged_while_it_is_healthy() -> None:
    peer = Peer(1, 1, 1)
    peer.runs(10_000)
    assert peer.asked.count(0) == pytest.approx(10_000 / PING_INTERVAL_MS, rel=0.1)
    assert set(peer.asked) == {0}
    peer.asked.clear()
    peer.runs(10_000, sends=False)
    assert len(peer.asked) <= 1
    assert not peer.paths.busy(peer.now)


def test_stuck_path_is_reconnected_if_another_path_responds() -> None:
    peer = Peer(None, 1, 1)
    peer.runs(STUCK_MS)
    assert peer.paths.stuck(peer.now) == ()
    peer.runs(2 * STEP_MS)
    assert peer.paths.stuck(peer.now) == (0,)
    peer.paths.ended(0)
    assert peer.paths.stuck(peer.now) == ()


def test_path_latency_history_survives_a_reconnect_and_decays() -> None:
    peer = Peer(400, 1, 1)
    peer.runs(1_000)
    assert peer.runs(100) == [1]
    peer.paths.ended(0)
    peer.paths.began(0)
    peer.paths.ended(1)
    assert peer.paths.choose(peer.now) == 2
    peer.now += 10 * HALF_LIFE_MS
    peer.paths.ended(2)
    assert peer.paths.choose(peer.now) == 0


def test_refused_connection_means_peer_down_if_no_path_is_connected() -> None:
    paths = PathSelector(3)
    assert paths.refused(0.0)


def test_refused_connection_means_peer_down_once_other_paths_miss_a_ping() -> None:
    """A faulty network switch may have dropped the packets that closed those connections."""
    peer = Peer(1, 1, 1)
    peer.runs(3_000, sends=False)
    peer.takes = [None, None, None]
    peer.paths.ended(2)
    assert not peer.paths.refused(peer.now)
    peer.runs(PING_INTERVAL_MS + SWITCH_MARGIN_MS + 2 * STEP_MS, sends=False)
    assert peer.now - 3_000 < REFUSED_MS
    assert peer.paths.refused(peer.now)
