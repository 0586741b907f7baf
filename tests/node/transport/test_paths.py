"""Selection, pinging and reconnection of the network paths to a peer."""

import pytest

from coordinator.runtime.settings import path_addresses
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
    """A simulated peer whose paths reply after `takes` milliseconds, or never for None."""

    def __init__(self, *takes: float | None) -> None:
        self.takes = list(takes)
        self.paths = PathSelector(len(takes))
        self.now = 0.0
        self.used: list[int] = []
        self.asked: list[int] = []
        self._in_flight: list[tuple[float, int]] = []
        for number in range(len(takes)):
            self.paths.mark_connected(number)

    def run_for(self, for_ms: float, *, sends: bool = True) -> list[int]:
        """Advance time, and return the sequence of paths used, without repetitions."""
        used: list[int] = []
        end = self.now + for_ms
        while self.now < end:
            self.now += STEP_MS
            for at, number in [each for each in self._in_flight if each[0] <= self.now]:
                self._in_flight.remove((at, number))
                self.paths.record_ping_reply(number, self.now)
            if sends:
                chosen = self.paths.choose(self.now)
                if not used or used[-1] != chosen:
                    used.append(chosen)
            for number in self.paths.take_due_pings(self.now):
                self.asked.append(number)
                takes = self.takes[number]
                if takes is not None:
                    self._in_flight.append((self.now + takes, number))
        return used


def test_alternate_network_path_addresses_use_the_primary_port() -> None:
    assert path_addresses("198.18.1.1:7201", ()) == ("198.18.1.1:7201",)
    assert path_addresses("198.18.1.1:7201", ("198.18.65.1",)) == (
        "198.18.1.1:7201",
        "198.18.65.1:7201",
    )


def test_replication_traffic_leaves_an_unresponsive_network_path_within_250_ms() -> None:
    peer = Peer(1, 1, 1)
    peer.run_for(3_000)
    peer.takes[0] = None
    peer.run_for(250)
    assert peer.run_for(2_000) == [1]


def test_replication_traffic_does_not_return_to_an_intermittently_slow_network_path() -> None:
    """Once replication leaves a network path with periodic delays, it stays on the healthy one.

    Packet loss in a network switch appears as occasional late ping replies.
    """
    peer = Peer(1, 1, 1)
    used: list[int] = []
    for turn in range(40):
        peer.takes[:2] = (220, 220) if turn % 4 == 0 else (1, 1)
        used += peer.run_for(250)
    left = used.index(2)
    assert set(used[left:]) == {2}


def test_path_selector_does_not_flap_between_network_paths_of_similar_latency() -> None:
    peer = Peer(1, 1, 1)
    used: list[int] = []
    for turn in range(40):
        peer.takes = [5.0 + 40 * ((turn + number) % 3) for number in range(3)]
        used += peer.run_for(250)
    assert set(used) == {0}


def test_path_selector_neither_flaps_nor_reconnects_if_all_paths_are_unresponsive() -> None:
    peer = Peer(1, 1, 1)
    peer.run_for(3_000)
    peer.takes = [None, None, None]
    assert len(peer.run_for(10_000)) <= 3
    assert peer.paths.stuck_paths(peer.now) == ()


def test_path_selector_switches_path_immediately_when_the_connection_closes() -> None:
    peer = Peer(1, 1, 1)
    peer.paths.mark_disconnected(0)
    assert peer.paths.choose(0) == 1
    peer.paths.mark_disconnected(1)
    peer.paths.mark_disconnected(2)
    assert not peer.paths.is_connected
    assert peer.paths.choose(0) == 1, "whoever sends has nowhere to send to"
    peer.paths.mark_connected(0)
    assert (peer.paths.is_connected, peer.paths.choose(0)) == (True, 0)


def test_only_the_active_network_path_is_pinged_while_it_is_healthy() -> None:
    peer = Peer(1, 1, 1)
    peer.run_for(10_000)
    assert peer.asked.count(0) == pytest.approx(10_000 / PING_INTERVAL_MS, rel=0.1)
    assert set(peer.asked) == {0}
    peer.asked.clear()
    peer.run_for(10_000, sends=False)
    assert len(peer.asked) <= 1
    assert not peer.paths.needs_polling(peer.now)


def test_stuck_network_path_is_reconnected_if_another_path_responds() -> None:
    peer = Peer(None, 1, 1)
    peer.run_for(STUCK_MS)
    assert peer.paths.stuck_paths(peer.now) == ()
    peer.run_for(2 * STEP_MS)
    assert peer.paths.stuck_paths(peer.now) == (0,)
    peer.paths.mark_disconnected(0)
    assert peer.paths.stuck_paths(peer.now) == ()


def test_network_path_latency_history_survives_a_reconnect_and_decays() -> None:
    peer = Peer(400, 1, 1)
    peer.run_for(1_000)
    assert peer.run_for(100) == [1]
    peer.paths.mark_disconnected(0)
    peer.paths.mark_connected(0)
    peer.paths.mark_disconnected(1)
    assert peer.paths.choose(peer.now) == 2
    peer.now += 10 * HALF_LIFE_MS
    peer.paths.mark_disconnected(2)
    assert peer.paths.choose(peer.now) == 0


def test_refused_connection_means_peer_down_if_no_path_is_connected() -> None:
    """A peer that refuses a connection, with no other connection open, is treated as dead."""
    paths = PathSelector(3)
    assert paths.record_refusal(0.0)


def test_refused_connection_means_peer_down_once_other_paths_miss_a_ping() -> None:
    """A refused connection marks a peer as dead once its other connections also stop answering.

    A faulty network switch may have dropped the packets that closed those connections.
    """
    peer = Peer(1, 1, 1)
    peer.run_for(3_000, sends=False)
    peer.takes = [None, None, None]
    peer.paths.mark_disconnected(2)
    assert not peer.paths.record_refusal(peer.now)
    peer.run_for(PING_INTERVAL_MS + SWITCH_MARGIN_MS + 2 * STEP_MS, sends=False)
    assert peer.now - 3_000 < REFUSED_MS
    assert peer.paths.record_refusal(peer.now)


def test_slow_peer_is_rarely_pinged_on_its_other_paths_until_the_used_one_fails() -> None:
    peer = Peer(80, 80, 80)
    peer.run_for(10_000)
    assert peer.asked.count(1) < peer.asked.count(0) / 5
    peer.takes[:2] = None, None
    assert peer.run_for(PING_INTERVAL_MS + SWITCH_MARGIN_MS + 2 * 80 + STEP_MS) == [0, 2]
