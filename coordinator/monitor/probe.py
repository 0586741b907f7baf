"""Probes whether a node can process payments, with the same inquiry that a terminal sends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from coordinator.addresses import split_address
from coordinator.monitor.site_health import ProbeResult
from coordinator.records import LEADER_SILENT_KEY, NO_RESPONSE, PROBE_HEADER, PROBE_KEY, Reach
from coordinator.tls import Credentials, dial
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


class ProbeChannel(Protocol):
    """A coordinator's connection to a node's payment port, real or simulated."""

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        """How the node answers an inquiry for `key`; SILENT after `within_s` seconds."""

    async def is_there(self, within_s: float) -> bool:
        """Whether the port accepts TCP connections, which it does even if the node is busy."""

    async def anew(self) -> None:
        """Reconnect, cancelling the calls in flight."""

    async def close(self) -> None:
        """Close the connection."""


class GrpcProbeChannel:
    """Sends health probes over gRPC to the node at `endpoint` (`host:port`)."""

    def __init__(self, endpoint: str, tls: Credentials | None = None) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._channel = dial(endpoint, tls, _OPTIONS)

    async def inquire(self, key: str, within_s: float) -> ProbeResult:
        call = self._channel.unary_unary(
            _INQUIRE,
            request_serializer=settlement_pb2.InquireRequest.SerializeToString,
            response_deserializer=settlement_pb2.InquireReply.FromString,
        )
        request = settlement_pb2.InquireRequest(idempotency_key=key)
        try:
            await call(request, timeout=within_s, metadata=(PROBE_HEADER,))
        except grpc.aio.AioRpcError as problem:
            return classify_failure(problem.code(), _details(problem))
        return ProbeResult(Reach.SERVES)

    async def is_there(self, within_s: float) -> bool:
        host, port = split_address(self._endpoint)
        try:
            async with asyncio.timeout(within_s):
                _, writer = await asyncio.open_connection(host, port)
        except OSError:  # a time-out is one, too
            return False
        writer.close()
        return True

    async def anew(self) -> None:
        former, self._channel = self._channel, dial(self._endpoint, self._tls, _OPTIONS)
        await former.close()

    async def close(self) -> None:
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


def _details(problem: grpc.aio.AioRpcError) -> bytes:
    for key, value in problem.trailing_metadata() or ():
        if key == "grpc-status-details-bin" and not isinstance(value, str):
            return value
    return b""


T = TypeVar("T")

UNREACHABLE: Final = ProbeResult(Reach.SILENT, "no connection")
"""The result of a probe that reached no node."""

LATE_S: Final = 0.1
"""After this long, a probe is also sent over the other network paths."""

LATENCY_FACTOR: Final = 3.0
"""Timeouts grow to this multiple of recent latency, to avoid adding load to a busy node."""

_STUCK: Final = 4
"""Consecutive timeouts before reconnecting. TCP can take many seconds to retry a restored path."""

_LATE: Final = 4
"""An inquiry is cancelled after this many probe deadlines."""


class _Path(msgspec.Struct):
    """The probe state of one network path to a node."""

    line: ProbeChannel
    newest: int = 0  # the newest inquiry over it that came to an end
    unanswered: int = 0


class Probe:
    """Health-checks one node, with hedged requests over its network paths.

    It uses the path that responded last. If that is slow, it tries all paths and takes the first
    response. `late` receives responses that arrive after `ask` has timed out.
    """

    def __init__(
        self, lines: Sequence[ProbeChannel], deadline_ms: int, late: Callable[[ProbeResult], None]
    ) -> None:
        self._paths = tuple(_Path(line) for line in lines)
        self._in_use = self._paths[0]
        self._least_s = deadline_ms / 1000
        self._late = late
        self.usual_s = 0.0
        """What the slowest answer of late took."""
        self._asked = 0
        self._answered = 0  # the newest inquiry that brought an answer, over any line
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def late_s(self) -> float:
        """An answer that takes longer is late."""
        return self._patience_s(LATE_S)

    @property
    def _deadline_s(self) -> float:
        return self._patience_s(self._least_s)

    def _patience_s(self, least_s: float) -> float:
        """A timeout of at least `least_s`, scaled to recent latency."""
        return max(least_s, min(LATENCY_FACTOR * self.usual_s, _LATE * self._least_s))

    async def ask(self, *, all_paths: bool = False) -> ProbeResult:
        """Probe the node, in about one deadline at most. Never raises.

        With `all_paths`, the other paths are tried at once instead of after a delay.
        """
        self._asked += 1
        first = self._in_use
        asked = [self._begin(self._ask_over(first, self._asked))]
        others = [path for path in self._paths if path is not first]
        if others:
            done, _ = await asyncio.wait(asked, timeout=0 if all_paths else self.late_s)
            if not done or done.pop().result().reach is Reach.SILENT:
                asked += [self._begin(self._ask_over(path, self._asked)) for path in others]
        answer = UNREACHABLE
        for each in asyncio.as_completed(asked):
            answer = await each
            if answer.reach is not Reach.SILENT:
                break
        return answer

    async def close(self) -> None:
        """Cancel all probes and close the channels."""
        for task in tuple(self._tasks):
            task.cancel()
        for path in self._paths:
            await path.line.close()

    async def _ask_over(self, path: _Path, number: int) -> ProbeResult:
        """What one line brings within the deadline."""
        heard: asyncio.Future[ProbeResult] = asyncio.get_running_loop().create_future()
        self._begin(self._inquire(path, number, heard))
        await asyncio.wait({heard}, timeout=self._deadline_s / 2)
        there = False
        if not heard.done():
            there, _ = await asyncio.gather(
                path.line.is_there(self._deadline_s / 2),
                asyncio.wait({heard}, timeout=self._deadline_s / 2),
            )
        if heard.done():
            path.unanswered = 0
            return heard.result()
        heard.cancel()
        path.unanswered += 1
        # If another path responded, this one is not probed until needed, so reconnect now.
        if path.unanswered >= _STUCK or (self._answered >= number and not there):
            path.unanswered = 0
            await path.line.anew()
        if there:
            return ProbeResult(Reach.STALLS, NO_RESPONSE)
        return ProbeResult(Reach.SILENT, "timed out")

    async def _inquire(self, path: _Path, number: int, heard: asyncio.Future[ProbeResult]) -> None:
        """Hand the answer to whoever waits for it, or say that it came late."""
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        answer = await path.line.inquire(PROBE_KEY, self._least_s * _LATE)
        answered = answer.reach is not Reach.SILENT
        if answered:
            took_s = loop.time() - begun_s
            if answer.reach is Reach.ANSWERS:
                # A follower is probed rarely, so one hang would stretch its deadline for a minute,
                # and delay the failover of its whole site.
                took_s = min(took_s, self._least_s / 2)
            self.usual_s = max(took_s, 0.8 * self.usual_s)
        if not heard.done():
            heard.set_result(answer)
        elif answered and number > max(path.newest, self._answered):
            path.unanswered = 0
            self._late(answer)
        path.newest = max(path.newest, number)
        if answered and number > self._answered:
            self._answered = number
            self._in_use = path

    def _begin(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
