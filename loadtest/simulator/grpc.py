"""Calls to a node's process without gRPC, and what may keep the answer away."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, NoReturn, Protocol, TypeVar, cast

import grpc

from kessai_client.wire import DETAILS_KEY
from loadtest.simulator.loop import Defect, VirtualLoop
from loadtest.simulator.network import Network
from node.api.errors import UNFORESEEN
from node.api.settlement import SettlementService
from node.engine import Engine, EngineError

P = TypeVar("P")
"""The type of the process that handles a call."""


class ServerHost(Protocol[P]):
    """A simulated host that accepts calls. `running` and `loop` are None while it is down."""

    name: str
    loop: VirtualLoop | None
    running: P | None


class SettlementProcess(Protocol):
    """A simulated process that serves the settlement API."""

    service: grpc.GenericRpcHandler


class Unanswered(Exception):
    """Nobody answered, or the node said why it does not; the message tells which."""


def result(task: asyncio.Task[None]) -> None:
    """A task's done-callback: what it raised, and nobody caught, is a defect of this day."""
    if not task.cancelled():
        task.result()


@dataclass(frozen=True, slots=True)
class Status:
    """How a call ended that got no reply. `details`: a google.rpc.Status, if somebody spoke."""

    code: grpc.StatusCode
    message: str
    details: bytes = b""


NO_LISTENER: Final = Status(grpc.StatusCode.UNAVAILABLE, "connection refused")
RESET: Final = Status(grpc.StatusCode.UNAVAILABLE, "connection reset by peer")

Answer = bytes | Status


@dataclass(frozen=True, slots=True)
class Attempt(Generic[P]):
    """One call on its way. `work`: what the node's process does for it; `timeout_ms`: how long
    `caller` waits; `hear` takes the answer, or a `Status`, as the caller's process."""

    caller: str
    work: Callable[[P, _Context], Awaitable[Any]]
    timeout_ms: float
    hear: Callable[[Any], None]


def settlement(path: str, data: bytes) -> Callable[[SettlementProcess, _Context], Awaitable[bytes]]:
    """A call of the settlement service, from bytes to bytes."""

    async def work(life: SettlementProcess, context: _Context) -> bytes:
        method = cast("Any", life.service.service(_Called(path)))
        reply = await method.unary_unary(method.request_deserializer(data), context)
        return cast("bytes", method.response_serializer(reply))

    return work


def service(engine: Engine) -> grpc.GenericRpcHandler:
    """The settlement service, as a server has it."""
    return SettlementService(engine, _Observer()).handler()


class Front(Generic[P]):
    """One node's front; it outlives the node's processes as an address does."""

    def __init__(self, node: ServerHost[P], network: Network) -> None:
        self._node = node
        self._network = network
        self._open: dict[int, Attempt[P]] = {}
        self._calls = 0

    def call(self, attempt: Attempt[P], what: str) -> None:
        """Put a call on its way to here; to be called as the caller's process."""
        self._network.send(
            attempt.caller,
            self._node.name,
            partial(self._take, attempt),
            what,
            stream=True,
            refused=partial(attempt.hear, NO_LISTENER),
        )

    def _take(self, attempt: Attempt[P]) -> None:
        running, loop = self._node.running, self._node.loop
        if running is None or loop is None:
            self._answer(attempt, NO_LISTENER)
            return
        self._calls += 1
        self._open[self._calls] = attempt
        task = loop.create_task(self._serve(loop, running, attempt))
        task.add_done_callback(partial(self._over, self._calls))

    def reset(self) -> None:
        """The process is gone: the connections of everybody who waits for an answer break."""
        waiting, self._open = self._open, {}
        for attempt in waiting.values():
            self._answer(attempt, RESET)

    async def _serve(self, loop: VirtualLoop, life: P, attempt: Attempt[P]) -> None:
        context = _Context(loop, loop.time() + attempt.timeout_ms / 1000)
        try:
            # As grpc.aio does: when the time is over the handler is cancelled, and nobody listens.
            async with asyncio.timeout_at(context.deadline_s):
                answer = await attempt.work(life, context)
        except TimeoutError:
            return
        except _Aborted as aborted:
            answer = aborted.status
        except (EngineError, Unanswered) as problem:
            answer = Status(grpc.StatusCode.UNKNOWN, str(problem))
        self._answer(attempt, answer)

    def _over(self, number: int, task: asyncio.Task[None]) -> None:
        self._open.pop(number, None)
        task.result()  # what nobody foresaw is a defect, and the loop is told of it

    def _answer(self, attempt: Attempt[P], answer: object) -> None:
        self._network.send(
            self._node.name,
            attempt.caller,
            lambda: attempt.hear(answer),
            answer.code.name if isinstance(answer, Status) else "answer",
            stream=True,
        )


class _Called(grpc.HandlerCallDetails):
    """What a server knows of a call before it reads it."""

    def __init__(self, path: str) -> None:
        self.method = path
        self.invocation_metadata = ()


class _Aborted(Exception):
    """The service has refused the call."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.message)
        self.status = status


class _Context:
    """Stands in for gRPC's context of one call, as far as the service uses it."""

    def __init__(self, loop: VirtualLoop, deadline_s: float) -> None:
        self._loop = loop
        self.deadline_s = deadline_s

    def time_remaining(self) -> float:
        """Seconds until the caller's time is over."""
        return self.deadline_s - self._loop.time()

    async def abort(
        self, code: grpc.StatusCode, message: str, trailing: tuple[tuple[str, bytes], ...]
    ) -> NoReturn:
        """End the call with a status."""
        raise _Aborted(Status(code, message, dict(trailing).get(DETAILS_KEY, b"")))


class _Observer:
    """Counts nothing, and tells of what the service could not explain."""

    def settled(self, service: int, outcome: int, seconds: float) -> None:
        """See `node.api.settlement.Observer`."""

    def refused(self, reason: str) -> None:
        """See `node.api.settlement.Observer`. Raises `Defect`."""
        if reason == UNFORESEEN.reason:
            raise Defect("the front was given an error that it has no name for")
