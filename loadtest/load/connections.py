"""The connections that one process's terminals share (docs/load-reference.md)."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from coordinator.runtime.open_files import raise_file_limit
from kessai_client.discovery import new_call
from kessai_client.endpoints import Directory
from kessai_client.request import Request
from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool, run_call_async
from loadtest.evidence.response_floors import LOOP_TURNS
from loadtest.load.plan import LoadPlan

_CONNECT_MS: Final = 2_000.0
_CONCURRENT_HANDSHAKES: Final = 8
_OTHER_FILES: Final = 64
_RECENT_LAG_S: Final = 1.0


class Connections:
    """One gateway that uses `shared`, or the plan's number of independent clients.

    Raises `OSError` if this process may not open enough files.
    """

    traffic = None
    """A cluster takes whatever traffic the plan describes."""

    prepare = None

    batch_size = 1
    """Under sustained load, `grpc.aio` takes in one response per iteration of the loop."""

    def __init__(self, plan: LoadPlan, shared: AsyncChannelPool) -> None:
        self.nodes = plan.nodes
        self._shared = shared
        self._is_gateway = plan.connections == 1
        self.clients = [shared]
        if not self._is_gateway:
            count = len(range(plan.worker_index, plan.connection_count, plan.own_terminals.step))
            _require_open_files(count, len(plan.nodes.addresses))
            self.clients = [
                AsyncChannelPool(shared.tls, timing=True, isolated=True) for _ in range(count)
            ]

    async def open(self, inquiry: Request, policy: RetryPolicy) -> str:
        """Connect a gateway to every node, or each client to the leader only.

        Return the leader, which alone answers `inquiry`; "" if it is unknown or behind a proxy.
        """
        self._shared.connect(self.nodes.endpoints)
        selector = self.nodes.selector()
        call = new_call(inquiry, selector, policy)
        await run_call_async(call, self._shared, _CONNECT_MS)
        if not self._is_gateway:
            await self._shared.close()
        if call.attempt.result is None:
            return ""
        leader = "" if self.nodes.proxied else selector.preferred
        if not self._is_gateway:
            await self._connect_clients(Directory((leader,)) if leader else self.nodes, inquiry)
        return leader

    async def close(self) -> None:
        """Leave the connections to the process's exit, because gRPC's teardown has no limit."""

    def note_operation(self, *, is_done: bool) -> None:
        """Do nothing: only a user's own system has planned operations."""

    def take_blocked_ms(self) -> dict[str, float]:
        """Return nothing, as no method of the user's sends the requests."""
        return {}

    def allow_for_lag(self, policy: RetryPolicy, lag_ms: Callable[[float], float]) -> RetryPolicy:
        """Return the policy for a new call, which must not hedge because the generator lags.

        Unlike real ones, the clients share an event loop. Each of their hedges would open another
        connection, and add to its lag. A gateway has its connections, and one hedge budget.
        """
        if self._is_gateway:
            return policy
        delay_ms = LOOP_TURNS * lag_ms(_RECENT_LAG_S)
        return replace(policy, hedge_after_ms=max(policy.hedge_after_ms, delay_ms))

    async def _connect_clients(self, nodes: Directory, inquiry: Request) -> None:
        """Send an inquiry from each client, a few at a time."""
        waiting = enumerate(self.clients)
        policy = RetryPolicy().with_hedging(False)

        async def connect_in_turn() -> None:
            """Connect clients until one gets no answer. The others connect when they first pay."""
            for number, client in waiting:
                call = new_call(inquiry, nodes.selector(number), policy)
                await run_call_async(call, client, _CONNECT_MS)
                if call.attempt.result is None:
                    return

        await asyncio.gather(*(connect_in_turn() for _ in range(_CONCURRENT_HANDSHAKES)))


def _require_open_files(clients: int, addresses: int) -> None:
    """Let every client connect to every address, as it may in a failover. Raises `OSError`."""
    needed = clients * addresses + _OTHER_FILES
    most = raise_file_limit()
    if needed > most:
        raise OSError(
            f"{clients:,} connections need up to {needed:,} open files, but the limit is {most:,}; "
            "raise `ulimit -Hn`, or lower --connections"
        )
