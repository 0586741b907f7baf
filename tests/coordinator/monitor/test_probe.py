"""Classification of a node's responses to health probes, and hedging over network paths."""

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace

import grpc
import pytest
import pytest_asyncio

from coordinator.monitor.probe import LATE_S, UNREACHABLE, GrpcProbeChannel, Probe, classify_failure
from coordinator.monitor.site_health import TIMED_OUT, UNRESPONSIVE, ProbeResult
from coordinator.records import PROBE_KEY, Reach
from node.api import errors
from node.engine import (
    EngineError,
    NoQuorum,
    NotLeader,
    NotProposed,
    OutcomeUnknown,
    Overloaded,
    StorageDown,
)
from tests.coordinator.relay import Relay
from tests.node.acquirers.front_harness import in_virtual_time
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import served
from tests.ports import free_port
from tests.waiting import LIMIT_S, until_async

DEADLINE_MS = 400


@pytest.fixture
def engine() -> FakeEngine:
    """A fake engine that is the leader and has no payments."""
    return FakeEngine()


@pytest_asyncio.fixture
async def node(engine: FakeEngine) -> AsyncIterator[str]:
    """Serve the fake engine over gRPC, and yield its address."""
    async with served(engine) as address:
        yield address


def ignore(_: ProbeResult) -> None:
    """Discard a late probe result."""


async def probe_once(endpoint: str) -> ProbeResult:
    probe = Probe([GrpcProbeChannel(endpoint)], DEADLINE_MS, ignore)
    try:
        return await probe.check()
    finally:
        await probe.close()


async def serves(probe: Probe) -> bool | None:
    """Probe the node; return True if it is serving, and otherwise None."""
    return (await probe.check()).reach is Reach.SERVES or None


async def test_health_probe_distinguishes_a_serving_leader_from_a_follower(
    node: str, engine: FakeEngine
) -> None:
    assert await probe_once(node) == ProbeResult(Reach.SERVES)
    assert engine.reads == [PROBE_KEY]
    engine.read_error = NotLeader()
    assert await probe_once(node) == ProbeResult(Reach.ANSWERS, "NOT_LEADER")


@pytest.mark.parametrize(
    ("error", "answer"),
    [
        (NotProposed(), ProbeResult(Reach.ANSWERS, "NOT_PROPOSED")),
        (OutcomeUnknown(), ProbeResult(Reach.ANSWERS, "OUTCOME_UNKNOWN")),
        (StorageDown("full"), ProbeResult(Reach.ANSWERS, "STORAGE_DOWN")),
        (EngineError(), ProbeResult(Reach.ANSWERS, "UNFORESEEN")),
        (Overloaded(), ProbeResult(Reach.SERVES, "OVERLOADED")),
        (NoQuorum("alone"), ProbeResult(Reach.STALLS, "NO_QUORUM")),
    ],
)
def test_health_probe_maps_each_node_error_to_a_probe_result(
    error: EngineError, answer: ProbeResult
) -> None:
    """The health probe classifies a node's state from the gRPC error that the node returned."""
    rejection = errors.rejection_for_engine_error(error)
    assert classify_failure(rejection.code, errors.status_details(rejection)) == answer
    assert classify_failure(grpc.StatusCode.INTERNAL, b"") == ProbeResult(Reach.ANSWERS, "INTERNAL")
    assert classify_failure(grpc.StatusCode.UNAVAILABLE, b"") == UNREACHABLE


async def test_health_probe_reports_a_stall_if_the_leadership_check_times_out(
    node: str, engine: FakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "inquire", lambda key: asyncio.Event().wait())
    assert await probe_once(node) == ProbeResult(Reach.STALLS, "leadership check timed out")


async def test_health_probe_reports_a_host_as_silent_if_connecting_times_out() -> None:
    """A health probe whose TCP connection times out reports the host as silent (unreachable)."""
    with socket.socket() as full:  # who is not let in wait_for nothing
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        with socket.create_connection(full.getsockname()):
            endpoint = f"127.0.0.1:{full.getsockname()[1]}"
            assert await probe_once(endpoint) == ProbeResult(Reach.SILENT, "timed out")


async def test_health_probe_reports_a_node_silent_when_stopped_and_serving_after_restart(
    engine: FakeEngine,
) -> None:
    """A health probe reports a stopped node as unreachable, and as serving once it restarts."""
    address = f"127.0.0.1:{free_port()}"
    probe = Probe([GrpcProbeChannel(address)], DEADLINE_MS, ignore)
    assert await probe.check() == UNREACHABLE
    for _ in range(2):
        async with served(engine, address=address):
            await until_async(lambda: serves(probe))
        assert (await probe.check()).reach is Reach.SILENT
    await probe.close()


ANY_TLS = SimpleNamespace(version=1, channel=grpc.ssl_channel_credentials)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("tls", [None, ANY_TLS], ids=["plain", "tls"])
async def test_node_that_answers_no_handshake_stalls_until_its_port_closes(tls) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        channel = GrpcProbeChannel(f"127.0.0.1:{busy.getsockname()[1]}", tls)
        assert await channel.inquire(PROBE_KEY, LIMIT_S) == TIMED_OUT
        probe = Probe([channel], LONG_MS, ignore)
        assert [await probe.check() for _ in range(6)] == [UNRESPONSIVE] * 6
    assert (await probe.check()).reach is Reach.SILENT
    await probe.close()


@pytest.mark.parametrize("tls", [None, ANY_TLS], ids=["plain", "tls"])
async def test_proxy_that_hangs_up_for_a_dead_node_is_silent(tls) -> None:
    async with await asyncio.start_server(lambda _, out: out.close(), "127.0.0.1", 0) as proxy:
        channel = GrpcProbeChannel(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}", tls)
        probe = Probe([channel], LONG_MS, ignore)

        async def is_unreachable() -> bool:
            return await probe.check() == UNREACHABLE

        await until_async(is_unreachable)
        await probe.close()


async def test_health_probe_reconnects_after_repeated_timeouts(node: str) -> None:
    """A node that accepts connections without responding is reported as stalled."""
    async with Relay(node) as relay:
        line = GrpcProbeChannel(relay.endpoint)
        probe = Probe([line], 100, ignore)
        await until_async(lambda: serves(probe))
        relay.drop_responses()
        former = line._channel
        while line._channel is former:
            assert (await probe.check()).reach is Reach.STALLS
        relay._dropping = (
            False  # the former connection stays as it was: nobody repeats what was lost
        )
        await until_async(lambda: serves(probe))
        await probe.close()


# --- A node that is reached over two network switches, with lines that are made up ------------

SERVES = ProbeResult(Reach.SERVES)
ELSEWHERE = ProbeResult(Reach.ANSWERS, "NOT_LEADER")
STALLS = ProbeResult(Reach.STALLS, "NO_QUORUM")
NO_ANSWER = ProbeResult(Reach.SILENT, "timed out")

LONG_MS = 3_600_000
SHORT_MS = 40


@dataclass
class FakeChannel:
    """A fake probe channel that returns `answer`, or hangs until `speak` if that is None.

    `there` is whether the port accepts connections; None makes that check time out.
    """

    answer: ProbeResult | None = SERVES
    there: bool | None = None
    asked: list[str] = field(default_factory=list)
    renewed: int = 0
    closed: bool = False
    _waiting: list[asyncio.Future[ProbeResult]] = field(default_factory=list)

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        """Return the preset probe result, or wait up to `within_s` for the test to supply one."""
        self.asked.append(key)
        if self.answer is not None:
            return self.answer
        heard: asyncio.Future[ProbeResult] = asyncio.get_running_loop().create_future()
        self._waiting.append(heard)
        try:
            async with asyncio.timeout(within_s):
                return await heard
        except TimeoutError:
            return UNREACHABLE

    async def accepts_connections(self, within_s: float) -> bool:
        if self.there is None:
            await asyncio.sleep(within_s)
        return bool(self.there)

    async def resolves_quickly(self, connect_timeout_s: float) -> bool:
        return True

    async def reconnect(self) -> None:
        self.renewed += 1

    async def close(self) -> None:
        self.closed = True

    def speak(self, answer: ProbeResult) -> None:
        """Complete the pending inquiries with `answer`."""
        for heard in self._waiting:
            if not heard.done():
                heard.set_result(answer)


@dataclass
class TwoPathProbe:
    """A probe of one node over two fake channels."""

    first: FakeChannel = field(default_factory=FakeChannel)
    second: FakeChannel = field(default_factory=FakeChannel)
    late: list[ProbeResult] = field(default_factory=list)
    probe: Probe | None = None

    async def ask(self, deadline_ms: int = LONG_MS) -> ProbeResult:
        """Probe the node once, creating the probe on first use."""
        if self.probe is None:
            self.probe = Probe([self.first, self.second], deadline_ms, self.late.append)
        return await self.probe.check()


@pytest_asyncio.fixture
async def ways() -> AsyncIterator[TwoPathProbe]:
    """Provide a probe over two fake network paths, and check that it closes both."""
    made = TwoPathProbe()
    yield made
    if made.probe is not None:
        await made.probe.close()
        assert made.first.closed
        assert made.second.closed


@pytest.mark.parametrize("is_first_back", [True, False])
async def test_absent_node_is_dialled_on_one_path_once_it_accepts_connections(ways, is_first_back):
    channels = (ways.first, ways.second)
    for channel in channels:
        channel.answer = UNREACHABLE
        channel.there = False
    assert [await ways.ask() for _ in range(5)] == [UNREACHABLE] * 5
    assert [(len(channel.asked), channel.renewed) for channel in channels] == [(4, 1)] * 2

    for channel in channels if is_first_back else channels[1:]:
        channel.answer = SERVES
        channel.there = True
    assert await ways.probe.check(all_paths=True) == SERVES
    assert [len(channel.asked) for channel in channels] == ([5, 4] if is_first_back else [4, 5])

    ways.first.there = ways.second.there = False
    assert await ways.ask() == SERVES, "a node that has answered needs no new connection"


@pytest.mark.parametrize("answer", [SERVES, ELSEWHERE, STALLS])
@pytest.mark.parametrize("dead", ["first", "second"])
async def test_unresponsive_network_path_does_not_delay_the_probe(
    ways: TwoPathProbe, dead: str, answer: ProbeResult
) -> None:
    working = ways.second if dead == "first" else ways.first
    getattr(ways, dead).answer, working.answer = None, answer
    # The deadline is an hour: what waited for the dead path would not come back.
    assert [await ways.ask() for _ in range(3)] == [answer] * 3
    assert len(working.asked) == 3
    assert len(getattr(ways, dead).asked) == (dead == "first")


async def test_second_network_path_is_not_probed_while_the_first_responds(
    ways: TwoPathProbe,
) -> None:
    assert [await ways.ask() for _ in range(3)] == [SERVES] * 3
    assert (len(ways.first.asked), len(ways.second.asked)) == (3, 0)


@pytest.mark.parametrize(
    ("first", "speaks"), [(UNREACHABLE, "second"), (None, "first")], ids=["refused", "late"]
)
async def test_hedged_probe_waits_for_a_response_on_either_path(
    ways: TwoPathProbe, first: ProbeResult | None, speaks: str
) -> None:
    """A health probe sent to two addresses of a node uses whichever response arrives."""
    ways.first.answer, ways.second.answer = first, None
    asking = asyncio.ensure_future(ways.ask())
    await until_async(lambda: ways.second.asked)
    getattr(ways, speaks).speak(SERVES)
    assert await asking == SERVES


async def test_node_is_reported_silent_if_no_network_path_responds(ways: TwoPathProbe) -> None:
    """A health probe reports a node as unreachable if neither of its two addresses answers."""
    ways.first.answer, ways.second.answer = UNREACHABLE, None
    assert await ways.ask(SHORT_MS) == NO_ANSWER
    ways.second.answer = UNREACHABLE
    assert await ways.ask() == UNREACHABLE


async def test_node_is_reported_stalled_if_it_accepts_connections_but_never_responds(
    ways: TwoPathProbe,
) -> None:
    ways.first.answer = ways.second.answer = None
    ways.second.there = True
    assert await ways.ask(SHORT_MS) == ProbeResult(Reach.STALLS, "leadership check timed out")


async def test_health_probe_returns_to_the_first_network_path_when_the_second_fails(
    ways: TwoPathProbe,
) -> None:
    ways.first.answer = None
    assert await ways.ask(SHORT_MS) == SERVES
    ways.first.answer, ways.second.answer = ELSEWHERE, None
    assert await ways.ask() == ELSEWHERE


async def test_dead_network_path_is_reconnected_even_while_another_responds(
    ways: TwoPathProbe,
) -> None:
    ways.first.answer = None

    async def renewed() -> bool | None:
        """Probe the node; return True once the first path has reconnected, and otherwise None."""
        assert await ways.ask(int(3000 * LATE_S)) == SERVES
        return bool(ways.first.renewed) or None

    await until_async(renewed)
    assert ways.second.renewed == 0


async def test_late_probe_response_is_reported_through_the_callback(ways: TwoPathProbe) -> None:
    """A health probe response that arrives after the timeout is still passed on."""
    ways.first.answer, ways.second.answer = UNREACHABLE, None
    assert await ways.ask(SHORT_MS) == NO_ANSWER
    ways.second.speak(SERVES)
    await until_async(lambda: ways.late)
    assert ways.late == [SERVES]


async def test_late_probe_response_is_ignored_after_a_newer_response(ways: TwoPathProbe) -> None:
    """A delayed reply to an old health probe is dropped if a newer probe was already answered."""
    ways.first.answer = ways.second.answer = None
    assert await ways.ask(SHORT_MS) == NO_ANSWER
    ways.second.answer = ELSEWHERE
    assert await ways.ask() == ELSEWHERE
    ways.first.speak(SERVES)
    assert await ways.ask() == ELSEWHERE
    assert ways.late == []


async def test_delay_before_a_hedged_probe_follows_the_nodes_recent_latency(
    ways: TwoPathProbe,
) -> None:
    """The wait before probing a node's second address adapts to its recent response times."""
    ways.first.answer = ways.second.answer = None
    asked = asyncio.ensure_future(ways.ask())
    await until_async(lambda: ways.second.asked)  # the first one is late
    ways.first.speak(SERVES)
    assert await asked == SERVES
    assert ways.probe is not None
    assert ways.probe.late_s > 2 * LATE_S
    ways.first.answer = ways.second.answer = SERVES
    for _ in range(20):
        await ways.ask()
    assert ways.probe.late_s == LATE_S


async def test_late_follower_response_raises_the_probes_latency_estimate_up_to_a_cap(ways):
    """A late probe response raises a node's expected latency, but only by a bounded amount."""
    ways.first.answer, ways.second.answer = UNREACHABLE, None
    assert await ways.ask(SHORT_MS) == NO_ANSWER
    ways.second.speak(ELSEWHERE)
    await until_async(lambda: ways.late)
    assert ways.probe.recent_latency_s == pytest.approx(SHORT_MS / 2000)


@in_virtual_time
async def test_slow_leader_whose_port_is_full_keeps_its_connection():
    """A narrowed port drops SYNs, so a connection that the probe closes is hard to replace."""

    class SlowChannel(FakeChannel):
        async def inquire(self, key, within_s):
            await asyncio.sleep(2.5 * DEADLINE_MS / 1000)
            return UNREACHABLE if self.renewed else SERVES

    probe = Probe([SlowChannel()], DEADLINE_MS, ignore)
    results = [await probe.check() for _ in range(10)]
    await probe.close()
    assert results[-1] == SERVES


async def test_restarted_node_is_found_although_looking_up_its_name_is_slow(engine, monkeypatch):
    """gRPC keeps the addresses of a name, and allows a lookup far longer than a probe."""
    loop = asyncio.get_running_loop()
    look_up = loop.getaddrinfo

    async def look_up_slowly(*arguments, **options):
        await asyncio.sleep(DEADLINE_MS / 1000)
        return await look_up(*arguments, **options)

    port = free_port()
    probe = Probe([GrpcProbeChannel(f"localhost:{port}")], DEADLINE_MS, ignore)
    for _ in range(5):
        assert (await probe.check()).reach is Reach.SILENT
    monkeypatch.setattr(loop, "getaddrinfo", look_up_slowly)
    async with served(engine, address=f"127.0.0.1:{port}"):
        await until_async(lambda: serves(probe))
    await probe.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_grpc_stops_dialling_an_absent_node(host):
    channel = GrpcProbeChannel(f"{host}:{free_port()}")
    probe = Probe([channel], LONG_MS, ignore)
    for _ in range(5):
        assert (await probe.check()).reach is Reach.SILENT
    assert channel._channel.get_state() is grpc.ChannelConnectivity.IDLE
    await probe.close()


@pytest.mark.parametrize(("latencies_s", "wait_s"), [((0.01, 0.3), 0.04), ((0.3,) * 4, 0.6)])
async def test_only_lasting_slowness_delays_the_check_for_a_vanished_site(
    ways, latencies_s, wait_s, monkeypatch
):
    clock_s = [asyncio.get_running_loop().time()]
    remaining_s = iter(latencies_s)

    async def answer(key, within_s):
        clock_s[0] += next(remaining_s)
        return SERVES

    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: clock_s[0])
    monkeypatch.setattr(ways.first, "inquire", answer)
    probe = Probe([ways.first], 500, ignore)
    for _ in latencies_s:
        await probe.check()
    assert probe.unusual_s == pytest.approx(wait_s)
    assert probe.connect_timeout_s == pytest.approx(0.45), "the check itself stays patient"
