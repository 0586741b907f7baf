"""The asyncio client."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from kessai_client.client import BaseClient
from kessai_client.connection import AsyncConnection, advance
from kessai_client.discovery import Operation, Step
from kessai_client.outcomes import Outcome
from kessai_client.request import Request, Total
from kessai_client.results import Receipt, Transaction
from kessai_client.transport import AsyncChannelPool


class AsyncClient(BaseClient[Coroutine[Any, Any, Receipt], AsyncChannelPool], AsyncConnection):
    """`Client` for asyncio. The tasks of one event loop may share it.

    Journal I/O runs in worker threads. Cancelling a task does not cancel its payment: find the
    request in `pending` or `recent`, and resume or reverse it.
    """

    async def inquire(self, key: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        inquiry = self._cluster.inquire(self._template.merchant, key)
        return await self._run(inquiry, _advance_in_thread)

    async def totals(self) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        totals = self._cluster.totals(self._template.merchant, self._template.terminal)
        return await self._run(totals, _advance_in_thread)

    async def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome, including those in flight."""
        return await asyncio.to_thread(self._session.pending)

    async def dismiss(self, key: str) -> None:
        """Take a request off `pending` after an `ArchivedError`. The journal keeps it."""
        await asyncio.to_thread(self._session.dismiss, key)

    async def recent(self) -> list[Request]:
        """List at least the last 200 journaled requests, newest first."""
        return await asyncio.to_thread(self._session.recent)

    async def _settle(self, operation: Operation[Outcome]) -> Receipt:
        """Run a payment operation, with its blocking journal steps in a worker thread."""
        return (await self._run(operation, _advance_in_thread)).require_approval()


async def _advance_in_thread[T](operation: Operation[T]) -> Step | list[T]:
    """Run the next step of `operation` in a worker thread.

    Cancellation is delayed until the thread ends, so that `pending` is accurate afterwards.
    """
    context = copy_context()
    step = asyncio.get_running_loop().run_in_executor(None, lambda: context.run(advance, operation))
    try:
        await asyncio.wait([step])
    except asyncio.CancelledError:
        while not step.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([step])
        step.exception()  # superseded by the cancellation; keeps asyncio from logging it
        raise
    return step.result()
