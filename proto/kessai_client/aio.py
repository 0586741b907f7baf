"""The asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Self, TypeVar

from kessai_client.client import BaseClient
from kessai_client.exceptions import ConfigurationError
from kessai_client.request import Request, Total
from kessai_client.results import Receipt, Transaction
from kessai_client.session import Operation, Step
from kessai_client.transport import AsyncChannelPool, run_call_async

T = TypeVar("T")


class AsyncClient(BaseClient[Coroutine[Any, Any, Receipt], AsyncChannelPool]):
    """`Client` for asyncio. The tasks of one event loop may share it.

    Journal I/O runs in worker threads. Cancelling a task does not cancel its payment: find the
    request in `pending` or `recent`, and resume or reverse it.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def inquire(self, key: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        return await self._run(self._session.inquire(key))

    async def totals(self) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        return await self._run(self._session.totals())

    async def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome, including those in flight."""
        return await asyncio.to_thread(self._session.pending)

    async def recent(self) -> list[Request]:
        """List at least the last 200 journaled requests, newest first."""
        return await asyncio.to_thread(self._session.recent)

    async def close(self) -> None:
        """Close the connections. Payments in flight raise `OutcomeUnknownError`."""
        await self._channels.close()

    def _new_pool(self, tls: str) -> AsyncChannelPool:
        return AsyncChannelPool(tls)

    async def _settle(self, operation: Operation[Receipt]) -> Receipt:
        return await self._run(operation)

    async def _run(self, operation: Operation[T]) -> T:
        if self._channels.closed:
            raise ConfigurationError("the client is closed")
        while True:
            step = await _advance_in_thread(operation)
            if isinstance(step, list):
                return step[0]
            call, within_ms = step
            await run_call_async(call, self._channels, within_ms)


async def _advance_in_thread(operation: Operation[T]) -> Step | list[T]:
    """Delay cancellation until the thread ends, so that `pending` is accurate afterwards."""
    context = copy_context()
    step = asyncio.get_running_loop().run_in_executor(
        None, lambda: context.run(_advance, operation)
    )
    try:
        await asyncio.wait([step])
    except asyncio.CancelledError:
        while not step.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([step])
        step.exception()  # superseded by the cancellation; keeps asyncio from logging it
        raise
    return step.result()


def _advance(operation: Operation[T]) -> Step | list[T]:
    """Return the next step, or the result in a list: a future cannot carry `StopIteration`."""
    try:
        return next(operation)
    except StopIteration as finished:
        return [finished.value]
