"""Probes whether a node can process payments, with the same inquiry that a terminal sends."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from coordinator.monitor.site_health import TIMED_OUT, UNRESPONSIVE, ProbeResult
from coordinator.records import LEADER_SILENT_KEY, PROBE_HEADER, PROBE_KEY, Reach
from coordinator.tls.connections import Credentials, accepts_connections, dial, resolves_quickly
from kessai_wire import settlement_pb2

_OPTIONS: Final = (("grpc.enable_retries", 0),)

_INQUIRE: Final = "/kessai.settlement.v1.Settlement/Inquire"

_TRANSPORT_CODES: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
    }
)
"""Status codes that gRPC generates locally when no node responds."""

_CONNECT_TIMEOUTS: Final = ("timed out", "Endpoint closing")
"""How gRPC says that it gave up connecting, the latter during a TLS handshake. It then fails
every call at once, as it does after a refusal or a rejected certificate."""


class ProbeChannel(Protocol):
    """A coordinator's connection to a node's payment port, real or simulated."""

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        """Probe the node with a payment inquiry for `key`, and classify the response.

        The result is SILENT without a response, and `TIMED_OUT` if connecting took too long.
        """

    async def accepts_connections(self, within_s: float) -> bool:
        """Whether the port accepts TCP connections, which it does even if the node is busy."""

    async def resolves_quickly(self, connect_timeout_s: float) -> bool:
        """Whether DNS is fast enough, or not needed, for a failed connection to prove absence."""

    async def reconnect(self) -> None:
        """Reconnect, cancelling the calls in flight."""

    async def close(self) -> None:
        """Close the connection."""


class GrpcProbeChannel:
    """Sends health probes over gRPC to the node at `endpoint` (`host:port`)."""

    def __init__(self, endpoint: str, tls: Credentials | None = None) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._open()

    def _open(self) -> None:
        """Create the gRPC channel with the current certificates."""
        self._version = self._tls and self._tls.version
        self._channel = dial(self._endpoint, self._tls, _OPTIONS)

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        """Probe the node with a payment inquiry for `key`, and classify the response."""
        # A channel keeps its certificate, which nodes refuse once it expires or its CA is replaced.
        if self._tls is not None and self._tls.version != self._version:
            self._open()  # the former channel closes when its probes in flight have ended
        call = self._channel.unary_unary(
            _INQUIRE,
            request_serializer=settlement_pb2.InquireRequest.SerializeToString,
            response_deserializer=settlement_pb2.InquireReply.FromString,
        )
        request = settlement_pb2.InquireRequest(idempotency_key=key)
        try:
            await call(request, timeout=within_s, metadata=(PROBE_HEADER,))
        except grpc.aio.AioRpcError as problem:
            result = classify_failure(problem.code(), _status_details(problem))
            gave_up = any(text in (problem.details() or "") for text in _CONNECT_TIMEOUTS)
            return TIMED_OUT if result == UNREACHABLE and gave_up else result
        return ProbeResult(Reach.SERVES)

    async def accepts_connections(self, within_s: float) -> bool:
        """Whether a TCP connection to the node's port succeeds within the timeout."""
        return await accepts_connections(self._endpoint, within_s)

    async def resolves_quickly(self, connect_timeout_s: float) -> bool:
        """Whether looking up the node's address leaves most of the timeout for connecting."""
        return await resolves_quickly(self._endpoint, connect_timeout_s)

    async def reconnect(self) -> None:
        """Replace the gRPC channel to the node, cancelling the probes in flight."""
        former = self._channel
        self._open()
        await former.close()

    async def close(self) -> None:
        """Close the gRPC channel to the probed node."""
        await self._channel.close()


_REACHES: Final = {
    # Its reads are full, which only a leader that serves can say.
    "OVERLOADED": Reach.SERVES,
    "NO_QUORUM": Reach.STALLS,
    "EXPIRED": Reach.STALLS,
}
"""What a node's own reason (google.rpc.ErrorInfo) says about it; ANSWERS where not named here."""


def classify_failure(code: grpc.StatusCode, details: bytes) -> ProbeResult:
    """Classify a failed inquiry. `details` is a serialized google.rpc.Status, or empty."""
    info = error_details_pb2.ErrorInfo()
    with suppress(DecodeError):
        any(detail.Unpack(info) for detail in status_pb2.Status.FromString(details).details)
    if info.reason:  # it is the node itself that refuses
        silence = info.metadata.get(LEADER_SILENT_KEY, "")
        silent_ms = int(silence) if silence.isdecimal() else 0
        return ProbeResult(_REACHES.get(info.reason, Reach.ANSWERS), info.reason, silent_ms)
    return UNREACHABLE if code in _TRANSPORT_CODES else ProbeResult(Reach.ANSWERS, code.name)


def _status_details(problem: grpc.aio.AioRpcError) -> bytes:
    """The serialized google.rpc.Status in a gRPC error's trailers, or empty."""
    for key, value in problem.trailing_metadata() or ():
        if key == "grpc-status-details-bin" and not isinstance(value, str):
            return value
    return b""


UNREACHABLE: Final = ProbeResult(Reach.SILENT, "no connection")
"""The result of a probe that reached no node."""

LATE_S: Final = 0.1
"""After this long, a probe is also sent over the other network paths."""

LATENCY_FACTOR: Final = 3.0
"""Timeouts grow to this multiple of recent latency, to avoid adding load to a busy node."""

FIRST_ADDRESS_S: Final = 0.02
"""How long one address of a site is tried alone, which spares a busy site the other connections."""

_UNUSUAL_S: Final = 0.04
_CONNECT_INTERVAL_S: Final = 0.05

_STUCK: Final = 4
"""Consecutive timeouts before reconnecting. TCP can take many seconds to retry a restored path."""

_LATE: Final = 4
"""An inquiry is cancelled after this many probe deadlines."""


class _Path(msgspec.Struct):
    """The probe state of one network path to a node."""

    channel: ProbeChannel
    newest: int = 0  # the newest inquiry over it that came to an end
    timeouts: int = 0


class Probe:
    """Health-checks one node, with hedged requests over its network paths.

    It uses the path that responded last. If that is slow, it tries all paths and takes the first
    response. `late` receives responses that arrive after `check` has timed out.
    """

    def __init__(
        self,
        channels: Sequence[ProbeChannel],
        deadline_ms: int,
        late: Callable[[ProbeResult], None],
    ) -> None:
        self._paths = tuple(_Path(channel) for channel in channels)
        self.channels = channels
        self._in_use = self._paths[0]
        self._least_s = deadline_ms / 1000
        self._late = late
        self.recent_latency_s = 0.0
        """What the slowest answer of late took."""
        self._latencies_s: deque[float] = deque(maxlen=4)
        self._last_sent = 0
        self._silent_checks = 0  # since the last answer
        self._last_silence = UNREACHABLE
        self._is_dialling = False
        self._last_responded = 0  # the newest inquiry that brought an answer, over any line
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def late_s(self) -> float:
        """Return the seconds to await a probe's reply before trying the node's other addresses."""
        return self._adaptive_timeout_s(LATE_S)

    @property
    def unusual_s(self) -> float:
        """Return the seconds to await a reply before checking that the site accepts connections.

        That check has a timeout of its own, so starting it early accuses nobody. The wait follows
        the fastest recent reply: one slow reply must not delay the next failover.
        """
        return max(_UNUSUAL_S, 2 * min(self._latencies_s, default=0.0))

    @property
    def _deadline_s(self) -> float:
        """Return the timeout of one probe, scaled to the node's recent latency."""
        return self._adaptive_timeout_s(self._least_s)

    @property
    def connect_timeout_s(self) -> float:
        """Return how long the node has to accept a connection."""
        return self._deadline_s / 2

    def _adaptive_timeout_s(self, least_s: float) -> float:
        """Return a probe timeout of at least `least_s`, scaled to the node's recent latency."""
        return max(least_s, min(LATENCY_FACTOR * self.recent_latency_s, _LATE * self._least_s))

    async def check(self, *, all_paths: bool = False) -> ProbeResult:
        """Probe the node, in about one deadline at most unless it is absent. Never raises.

        With `all_paths`, the other paths are tried at once instead of after a delay.
        """
        self._last_sent += 1
        main = self.channels[0]  # the other paths are always IP addresses
        if self._silent_checks >= _STUCK and await main.resolves_quickly(self.connect_timeout_s):
            return await self._seek()
        self._is_dialling = True
        first = self._in_use
        probes = [self._spawn(self._probe_path(first, self._last_sent))]
        others = [path for path in self._paths if path is not first]
        if others:
            done, _ = await asyncio.wait(probes, timeout=0 if all_paths else self.late_s)
            if not done or done.pop().result().reach is Reach.SILENT:
                probes += [self._spawn(self._probe_path(path, self._last_sent)) for path in others]
        result = UNREACHABLE
        for each in asyncio.as_completed(probes):
            result = await each
            if result.reach is not Reach.SILENT:
                return result
        self._silent_checks += 1
        self._last_silence = result
        return result

    async def _seek(self) -> ProbeResult:
        """Probe an absent node, one path at a time, if that accepts a bare TCP connection.

        gRPC would keep dialling every path, so a returning site would meet all those handshakes at
        once. This closes the connections, so it must not begin while a busy node may still answer.
        """
        if self._is_dialling:
            self._is_dialling = False
            for path in self._paths:
                await path.channel.reconnect()  # a new channel does not dial until it is used
        best = self._last_silence
        for path in self._paths:
            if await path.channel.accepts_connections(self.connect_timeout_s):
                result = await self._probe_path(path, self._last_sent)
                if not self._silent_checks:
                    return result
                if result.reach is not Reach.SILENT:
                    best = result
        return best

    async def close(self) -> None:
        """Cancel all probes and close the channels."""
        for task in tuple(self._tasks):
            task.cancel()
        for path in self._paths:
            await path.channel.close()

    async def _probe_path(self, path: _Path, number: int) -> ProbeResult:
        """Probe the node over one path within the deadline, reconnecting the path if stuck."""
        response: asyncio.Future[ProbeResult] = asyncio.get_running_loop().create_future()
        self._spawn(self._inquire(path, number, response))
        await asyncio.wait({response}, timeout=self._deadline_s / 2)
        reachable = False
        if not response.done() or response.result() == TIMED_OUT:
            reachable, _ = await asyncio.gather(
                path.channel.accepts_connections(self.connect_timeout_s),
                asyncio.wait({response}, timeout=self._deadline_s / 2),
            )
        if response.done():
            path.timeouts = 0
            result = response.result()
            return UNRESPONSIVE if reachable and result.reach is Reach.SILENT else result
        response.cancel()
        path.timeouts += 1
        # If another path responded, this one is not probed until needed, so reconnect now.
        if path.timeouts >= _STUCK or (self._last_responded >= number and not reachable):
            path.timeouts = 0
            await path.channel.reconnect()
        if reachable:
            return UNRESPONSIVE
        return TIMED_OUT

    async def _inquire(
        self, path: _Path, number: int, response: asyncio.Future[ProbeResult]
    ) -> None:
        """Send one health probe to the node, record its latency, and deliver the result.

        The result goes to `response`, or to the callback if it is late.
        """
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        result = await path.channel.inquire(PROBE_KEY, self._least_s * _LATE)
        answered = result.reach is not Reach.SILENT
        if answered:
            self._silent_checks = 0
            took_s = loop.time() - begun_s
            if result.reach is Reach.ANSWERS:
                # A follower is probed rarely, so one hang would stretch its deadline for a minute,
                # and delay the failover of its whole site.
                took_s = min(took_s, self._least_s / 2)
            self._latencies_s.append(took_s)
            self.recent_latency_s = max(took_s, 0.8 * self.recent_latency_s)
        if not response.done():
            response.set_result(result)
        elif answered and number > max(path.newest, self._last_responded):
            path.timeouts = 0
            self._late(result)
        path.newest = max(path.newest, number)
        if answered and number > self._last_responded:
            self._last_responded = number
            self._in_use = path

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task that `close` cancels."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


async def find_accepting_node(probes: Mapping[str, Probe]) -> str:
    """Connect to the named nodes until one accepts at any of its addresses, and return its name.

    TCP repeats a lost connection request only after a second, so new attempts keep starting.
    """
    found: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def connect(node: str, channel: ProbeChannel) -> None:
        """Make one attempt."""
        if await channel.accepts_connections(probes[node].connect_timeout_s) and not found.done():
            found.set_result(node)

    addresses = [(node, channel) for node, probe in probes.items() for channel in probe.channels]
    attempts = [asyncio.create_task(connect(*addresses[0]))]
    try:
        await asyncio.wait({found}, timeout=FIRST_ADDRESS_S)
        while not found.done():
            attempts += [asyncio.create_task(connect(*address)) for address in addresses]
            await asyncio.wait({found}, timeout=_CONNECT_INTERVAL_S)
        return found.result()
    finally:
        for attempt in attempts:
            attempt.cancel()
