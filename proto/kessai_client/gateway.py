"""Clients without a journal, which serve any number of terminals over shared connections.

Build each request with `new_transaction` or `new_daily_close`, and store it before sending it.
"""

from kessai_client import stateless
from kessai_client.connection import AsyncConnection, BlockingConnection
from kessai_client.request import Request, Total
from kessai_client.results import Receipt, Transaction


class Gateway(BlockingConnection):
    """A thread-safe client that keeps no state for a terminal or a finished payment.

    A receipt is always an approval. Otherwise a method raises `RejectedError` if no money moved, or
    `OutcomeUnknownError` if it may have.
    """

    def send(self, request: Request) -> Receipt:
        """Send a stored request for the first time. If it may have been sent, use `resume`."""
        return self._run(stateless.send(self._cluster, request))

    def resume(self, request: Request, *, original_is_final: bool = False) -> Receipt:
        """Return a stored request's original result, or settle it now.

        Any number of processes may resume one request. A follow-up that is refused because of its
        original's state stays unknown, unless `original_is_final` says that no request that could
        change that state is unresolved.
        """
        return self._run(stateless.resume(self._cluster, request, original_is_final))

    def reverse(self, payment: Request, *, stan: int | None = None) -> Receipt:
        """Ensure that a stored payment charges nothing, whether settled, unsent or in flight.

        It is safe to repeat. Pass a new `stan` only to try again after a declined reversal.
        """
        return self._run(stateless.reverse(self._cluster, payment, stan))

    def inquire(self, key: str, *, merchant: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        return self._run(self._cluster.inquire(merchant, key))

    def totals(self, *, merchant: str, terminal: str) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        return self._run(self._cluster.totals(merchant, terminal))


class AsyncGateway(AsyncConnection):
    """`Gateway` for asyncio. The tasks of one event loop may share it.

    Cancelling a task does not cancel its payment: resume or reverse the stored request.
    """

    async def send(self, request: Request) -> Receipt:
        """Send a stored request for the first time. If it may have been sent, use `resume`."""
        return await self._run(stateless.send(self._cluster, request))

    async def resume(self, request: Request, *, original_is_final: bool = False) -> Receipt:
        """Return a stored request's original result, or settle it now; see `Gateway.resume`."""
        return await self._run(stateless.resume(self._cluster, request, original_is_final))

    async def reverse(self, payment: Request, *, stan: int | None = None) -> Receipt:
        """Ensure that a stored payment charges nothing; see `Gateway.reverse`."""
        return await self._run(stateless.reverse(self._cluster, payment, stan))

    async def inquire(self, key: str, *, merchant: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        return await self._run(self._cluster.inquire(merchant, key))

    async def totals(self, *, merchant: str, terminal: str) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        return await self._run(self._cluster.totals(merchant, terminal))
