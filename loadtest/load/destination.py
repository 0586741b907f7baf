"""Chooses where a process's terminals send their requests, and what they send."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from kessai_client.endpoints import Directory
from kessai_client.request import Request
from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool, AsyncSender
from loadtest.load.connections import Connections
from loadtest.load.meter import Meter
from loadtest.load.plan import LoadPlan
from loadtest.load.traffic import Action, TrafficGenerator
from loadtest.own_system.sending.terminals import SystemConnections


class Destination(Protocol):
    """A Kessai cluster or a user's own system, as the terminals of one process reach it."""

    @property
    def nodes(self) -> Directory:
        """The addresses among which a terminal chooses."""

    @property
    def clients(self) -> Sequence[AsyncSender]:
        """The senders, which are handed to the terminals in turn."""

    @property
    def traffic(self) -> Callable[..., TrafficGenerator] | None:
        """Creates a terminal's traffic, if the destination takes only traffic of its own."""

    @property
    def batch_size(self) -> int:
        """How many late requests may start for every two iterations of the event loop."""

    @property
    def prepare(self) -> Callable[[Action, float], Awaitable[float]] | None:
        """Does what must precede a request, and returns its due time after that."""

    def take_blocked_ms(self) -> dict[str, float]:
        """Return how long each of the user's methods has blocked the loop since the last call."""

    def note_operation(self, *, is_done: bool) -> None:
        """Adapt the traffic to a planned operation that begins, or is done."""

    async def open(self, inquiry: Request, policy: RetryPolicy) -> str:
        """Connect before the load, and return the leader's address if one is known."""

    async def close(self) -> None:
        """Release the connections after the load."""

    def allow_for_lag(self, policy: RetryPolicy, lag_ms: Callable[[float], float]) -> RetryPolicy:
        """Return the retry policy of a new call."""


def choose_destination(plan: LoadPlan, channels: AsyncChannelPool, meter: Meter) -> Destination:
    """Return the plan's destination. Raises `InputError` and `OSError`."""
    if plan.system:
        return SystemConnections(plan, plan.system, meter)
    return Connections(plan, channels)
