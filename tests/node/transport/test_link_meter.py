"""What a node reports about its connection to a peer."""

import socket

import pytest

from node.transport.link_meter import LinkMeter, Segments, read_segments
from node.transport.paths import PathSelector


def lost_after(seconds, lossy_seconds):
    meter, lost = LinkMeter(0), 7  # a handshake's retransmissions
    meter.mark_connected(0)
    for second in range(seconds + 1):
        lost += second in lossy_seconds
        meter.record_segments(Segments(10 * second, lost), 1000 * second)
    return meter.status("a2", 0, 0, 1000 * seconds).lost_segments


@pytest.mark.parametrize(
    ("lossy_seconds", "lost"),
    [((), 0), (range(50, 54), 0), (range(1, 40), 0), (range(50, 60), 10), (range(61), 31)],
    ids=["none", "one burst", "ended", "recent", "lasting"],
)
def test_only_lasting_loss_is_reported(lossy_seconds, lost):
    assert lost_after(60, lossy_seconds) == lost


def test_path_fails_only_after_five_seconds_without_a_reply():
    meter = LinkMeter(0)
    assert meter.status("a2", 0, 0, 4_999) is None
    assert meter.status("a2", 0, 0, 5_000).state == "unreachable"
    meter.mark_connected(6_000)
    assert meter.status("a2", 0, 0, 60_000).state == "up"  # this process was paused itself
    assert meter.status("a2", 0, 5_000, 60_000).state == "silent"
    meter.record_round_trip(1, 61_000)
    meter.mark_disconnected()
    meter.failure = "refused"
    assert [meter.status("a2", 0, 0, at).state for at in (65_999, 66_000)] == [
        "connecting",
        "refused",
    ]


def test_round_trip_is_the_fastest_of_at_least_five_recent_pings():
    meter, seen = LinkMeter(-5_000), []
    for second, took_ms in enumerate([900, 8, 700, 800, 600] + [200] * 13):
        meter.record_round_trip(took_ms, 1000 * second)
        seen.append(meter.status("a2", 0, 0, 1000 * second).round_trip_ms)
    assert seen == [0] * 4 + [8] * 13 + [200]


def test_kernel_counts_the_segments_of_a_real_connection():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
    ):
        for _ in range(3):
            client.sendall(b"x")
            accepted.sendall(accepted.recv(1))
            client.recv(1)
        totals = read_segments(client)
    assert totals.sent >= 3
    assert totals.lost == 0
    assert read_segments(client) is None


def test_idle_path_has_one_ping_outstanding_at_most():
    paths = PathSelector(2)
    paths.mark_connected(1)
    assert [paths.take_idle_pings(at) for at in (0, 1_000)] == [(1,), ()]
    assert paths.record_ping_reply(1, 1_500) == 1_500
    assert paths.take_idle_pings(2_000) == (1,)
