"""gRPC channels, and the blocking and asyncio drivers of a `RecordedCall`.

The blocking driver also runs under gevent, once gRPC's gevent support is initialised.
"""

from __future__ import annotations

import asyncio
import math
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from types import ModuleType
from typing import Any, Final, Self

import grpc
import grpc.aio

from kessai_client import wire
from kessai_client.call import RecordedCall
from kessai_client.endpoints import HedgeBudget
from kessai_client.hedging import HedgedAttempt
from kessai_client.request import Call, Request
from kessai_client.retry import GiveUp, Send
from kessai_client.stages import TIMING_REQUESTED, parse_stages
from kessai_client.wire import AttemptResult

_CLOSED: Final = AttemptResult(GiveUp(), code="CANCELLED", detail="the client was closed")


def monotonic_ms() -> float:
    """Read the monotonic clock, which all processes of a machine share."""
    return time.monotonic() * 1000.0


class _BasePool:
    """Opens one channel per address on first use. `tls` is the certificate directory, if any."""

    _api: ModuleType
    _metadata: tuple[tuple[str, str], ...] = ()

    def __init__(self, tls: str = "") -> None:
        self.closed = False
        self._tls = tls
        self._lock = threading.Lock()
        self._channels: list[Any] = []
        self._stubs: dict[str, dict[Call, Any]] = {}

    def _start(self, request: Request, send: Send, until_ms: float, *, future: bool = False) -> Any:
        stubs = self._stubs.get(send.address) or self._connect(send.address)
        stub = stubs[request.call]
        return (stub.future if future else stub.with_call if self._metadata else stub)(
            wire.encode(request),
            timeout=min(send.timeout_ms, until_ms - monotonic_ms()) / 1000.0,
            metadata=wire.metadata(send) + self._metadata,
        )

    def _connect(self, address: str) -> dict[Call, Any]:
        with self._lock:
            if self.closed:
                raise ValueError("the channel pool is closed")
            if address not in self._stubs:
                if self._tls:
                    credentials = wire.credentials(self._tls)
                    channel = self._api.secure_channel(address, credentials, wire.CHANNEL_OPTIONS)
                else:
                    channel = self._api.insecure_channel(address, wire.CHANNEL_OPTIONS)
                self._channels.append(channel)
                self._stubs[address] = {
                    call: channel.unary_unary(method.path, method.serialize, method.parse)
                    for call, method in wire.METHODS.items()
                }
            return self._stubs[address]

    def _detach_channels(self) -> list[Any]:
        with self._lock:
            self.closed = True
            channels, self._channels, self._stubs = self._channels, [], {}
        return channels


class ChannelPool(_BasePool):
    """Blocking gRPC channels, one per address, that threads and terminals can share."""

    _api = grpc

    def __init__(self, tls: str = "", *, timing: bool = False) -> None:
        """With `timing`, results have the stages that the node reports."""
        super().__init__(tls)
        self._metadata = TIMING_REQUESTED if timing else ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def send(self, call: RecordedCall, send: Send, within_ms: float) -> AttemptResult:
        """Make one attempt, and hedge it if it is late."""
        hedged, until_ms = _begin_attempt(call, send), monotonic_ms() + within_ms
        try:
            if hedged.due_ms < math.inf:
                return self._send_hedged(call, hedged, until_ms)
            return self._receive(partial(self._start, call.request, send, until_ms))
        except ValueError:
            if self.closed:
                return _CLOSED
            raise

    def _send_hedged(
        self, call: RecordedCall, hedged: HedgedAttempt, until_ms: float
    ) -> AttemptResult:
        finished: queue.SimpleQueue[Any] = queue.SimpleQueue()
        in_flight: dict[Any, Send] = {}
        send: Send | None = hedged.first
        try:
            while True:
                if send is not None:
                    rpc = self._start(call.request, send, until_ms, future=True)
                    in_flight[rpc], send = send, None
                    rpc.add_done_callback(finished.put)
                try:
                    rpc = finished.get(timeout=_seconds_until_hedge(call, hedged))
                except queue.Empty:
                    send = hedged.next_hedge(call.now_ms())
                    continue
                attempt = self._receive(partial(self._await_future, rpc))
                result = hedged.on_result(in_flight.pop(rpc), attempt, call.now_ms())
                if result is not None:
                    return result
        finally:
            for rpc in in_flight:
                rpc.cancel()

    def _await_future(self, rpc: Any) -> Any:
        return (rpc.result(), rpc) if self._metadata else rpc.result()

    def _receive(self, wait: Callable[[], Any]) -> AttemptResult:
        """Decode what `wait` returns: a response or, with timing, a response and its call."""
        try:
            if not self._metadata:
                return wire.decode(wait())
            response, rpc = wait()
        except grpc.RpcError as error:
            return wire.decode_error(error)
        return replace(wire.decode(response), stages=parse_stages(rpc.trailing_metadata()))

    def close(self) -> None:
        """Close the channels. Calls in flight end with an unknown outcome."""
        for channel in self._detach_channels():
            channel.close()


class AsyncChannelPool(_BasePool):
    """asyncio gRPC channels, one per address, for the tasks of one event loop."""

    _api = grpc.aio

    async def send(self, call: RecordedCall, send: Send, within_ms: float) -> AttemptResult:
        """Make one attempt, and hedge it if it is late."""
        hedged, until_ms = _begin_attempt(call, send), monotonic_ms() + within_ms
        if hedged.due_ms == math.inf:
            return await self._send_one(call.request, send, until_ms)
        in_flight = {asyncio.create_task(self._send_one(call.request, send, until_ms)): send}
        try:
            while True:
                finished, _ = await asyncio.wait(
                    in_flight,
                    timeout=_seconds_until_hedge(call, hedged),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in finished:
                    if result := hedged.on_result(
                        in_flight.pop(task), task.result(), call.now_ms()
                    ):
                        return result
                if not finished and (hedge := hedged.next_hedge(call.now_ms())):
                    task = asyncio.create_task(self._send_one(call.request, hedge, until_ms))
                    in_flight[task] = hedge
        finally:
            for task in in_flight:
                task.cancel()

    async def _send_one(self, request: Request, send: Send, until_ms: float) -> AttemptResult:
        try:
            return wire.decode(await self._start(request, send, until_ms))
        except grpc.RpcError as error:
            return wire.decode_error(error)
        except (ValueError, asyncio.CancelledError):  # closing a channel cancels its calls
            task = asyncio.current_task()
            if self.closed and task and not task.cancelling():
                return _CLOSED
            raise

    async def close(self) -> None:
        """Close the channels. Calls in flight end with an unknown outcome."""
        for channel in self._detach_channels():
            await channel.close()


def run_call(
    call: RecordedCall,
    channels: ChannelPool,
    on_result: Callable[[RecordedCall], None] = lambda call: None,
    within_ms: float = math.inf,
) -> None:
    """Run a call until it is done, or give up after `within_ms`. The result is `call.last`.

    `on_result` is called for the final result, and before that if the policy's deadline passes.
    """
    until_ms = monotonic_ms() + within_ms
    action = call.begin()
    reported = call.last
    while action is not None:
        if isinstance(action, Send):
            attempt = channels.send(call, action, until_ms - monotonic_ms())
            action = call.on_attempt(attempt)
        else:
            time.sleep(_seconds_until(min(action.at_ms, until_ms)))
            if action.at_ms >= until_ms:
                call.give_up()
            action = call.on_timer()
        if call.last is not reported:
            reported = call.last
            on_result(call)


async def run_call_async(call: RecordedCall, channels: AsyncChannelPool, within_ms: float) -> None:
    """Like `run_call`, for asyncio."""
    until_ms = monotonic_ms() + within_ms
    action = call.begin()
    while action is not None:
        if isinstance(action, Send):
            attempt = await channels.send(call, action, until_ms - monotonic_ms())
            action = call.on_attempt(attempt)
        else:
            await asyncio.sleep(_seconds_until(min(action.at_ms, until_ms)))
            if action.at_ms >= until_ms:
                call.give_up()
            action = call.on_timer()


def _begin_attempt(call: RecordedCall, send: Send) -> HedgedAttempt:
    return call.hedge(send, _process_budget(frozenset(call.endpoints)))


@lru_cache(maxsize=256)
def _process_budget(endpoints: frozenset[str]) -> HedgeBudget:
    """One budget per cluster, so that hedges do not multiply with a gateway's terminals."""
    return HedgeBudget()


def _seconds_until(at_ms: float) -> float:
    return max(0.0, at_ms - monotonic_ms()) / 1000.0


def _seconds_until_hedge(call: RecordedCall, hedged: HedgedAttempt) -> float | None:
    return max(0.0, hedged.due_ms - call.now_ms()) / 1000.0 if hedged.due_ms < math.inf else None
