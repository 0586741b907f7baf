"""Clients that send requests normal traffic lacks, to expose incorrect responses."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final

from kessai_client.wire import encode
from kessai_wire.settlement_pb2 import SettleRequest
from loadtest.client.history import Intent, Line, Result, ResultRecord
from loadtest.client.request import CardWrite, Request, Type
from loadtest.client.services import Service
from loadtest.load.traffic import RequestBuilder
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.grpc import CallFailed, raise_if_failed
from loadtest.verification.simulator.hosts.node import (
    ClusterContext,
    ExternalHost,
    NodeIncarnation,
    call,
)
from loadtest.verification.simulator.plan import BUSINESS_DATE
from node.api import messages
from node.engine import EngineError, InquiryResult
from node.ledger.admission import Refusal, RefusalKind
from node.ledger.commands import Command, Outcome, Receipt
from node.ledger.services import ORIGINAL_NOT_FOUND


class Probe(ExternalHost, ABC):
    """Base class for a simulated client that periodically sends a request to a random node.

    `lines` is the terminals' shared history.
    """

    def __init__(
        self,
        name: str,
        rng: str,
        every_s: tuple[float, float],
        sim: ClusterContext,
        lines: Sequence[Line],
    ) -> None:
        super().__init__(name, sim)
        self.is_stopped = False
        self._every_s = every_s
        self._lines = lines
        self._rng = sim.rngs.of(rng)

    def start(self) -> None:
        """Start sending requests."""
        self.loop.enter(self._schedule_request)

    def _schedule_request(self) -> None:
        """Schedule the probe's next request after a random interval."""
        self.loop.call_later(self._rng.uniform(*self._every_s), self._send_request)

    def _send_request(self) -> None:
        """Send the probe's next request, if there is one, and schedule the following one."""
        if self.is_stopped:
            return
        self._schedule_request()
        request = self._next_request()
        if request is not None:
            self.loop.create_task(self._ignore_call_failure(request)).add_done_callback(
                raise_if_failed
            )

    async def _ignore_call_failure(self, request: Awaitable[object]) -> None:
        """Await a probe request, ignoring RPC failures, which faults are expected to cause."""
        with suppress(CallFailed):
            await request

    @abstractmethod
    def _next_request(self) -> Awaitable[object] | None:
        """Return an awaitable that sends and checks one request, or None to skip this turn."""

    def _random_node(self) -> str:
        """Return the name of a randomly chosen node."""
        return self._rng.choice(sorted(self._sim.setup.nodes))


_NEWEST: Final = 12
"""How many recent history records to sample. Recent payments are the likeliest stale reads."""


class StaleReadProbe(Probe):
    """Checks that inquiries find every payment already acknowledged to a terminal (R1)."""

    def __init__(self, sim: ClusterContext, lines: Sequence[Line]) -> None:
        super().__init__("hq", "headquarters", (0.02, 0.2), sim, lines)

    def _next_request(self) -> Awaitable[object] | None:
        """Return an inquiry about a recently approved payment, or None if there is none."""
        approved_results = [
            line
            for line in self._lines[-_NEWEST:]
            if isinstance(line, ResultRecord) and line.result is Result.OK
        ]
        return (
            self._inquire(self._rng.choice(approved_results).key, self._random_node())
            if approved_results
            else None
        )

    async def _inquire(self, key: str, node: str) -> None:
        """Report a violation if `node` cannot find the acknowledged payment `key`.

        After a promotion with loss, which may have discarded the payment, nothing is reported. Nor
        is it for a key before the horizon, which the API answers with ARCHIVED.
        """

        def look_up_payment(process: NodeIncarnation) -> Awaitable[InquiryResult]:
            """Look up the payment's key in the node's engine."""
            return process.payments.inquire(key)

        current = await call(self._sim, self.name, node, "inquiry", look_up_payment, 0.5)
        if current.record is None and self._sim.promoted_ms < 0 and not current.horizon.covers(key):
            self._sim.report_violation("R1", f"{node} cannot find acknowledged payment {key}")


_OTHERS: Final = 40
"""How many recent history records to search for other merchants' sales."""


class FollowUpProbe(Probe):
    """A merchant that voids in-flight sales and tries to cancel other merchants' sales.

    A void sent right behind its sale must not be rejected (C5). The probe also sends "card not
    written" advices for other merchants' e-money sales; the checkers detect any that took effect.
    """

    def __init__(self, sim: ClusterContext, lines: Sequence[Line]) -> None:
        super().__init__("second-shop", "second-shop", (0.1, 0.6), sim, lines)
        self._builder = RequestBuilder("SHOP-SECOND", "TSECOND", BUSINESS_DATE, self._rng)

    def _next_request(self) -> Awaitable[object]:
        """Return a call that submits a sale with its void, or an advice for an e-money sale."""
        node = self._random_node()
        self._builder.set_date(self._sim.business_date())
        others = [
            line.request
            for line in self._lines[-_OTHERS:]
            if isinstance(line, Intent)
            and (line.request.service, line.request.type) == (Service.E_MONEY, Type.SALE)
        ]
        if others and self._rng.random() < 0.3:
            sale = self._rng.choice(others)
            advice = self._builder.follow(sale, Type.ADVICE, 0, card_write=CardWrite.NOT_WRITTEN)
            return self._settle(node, advice)
        sale = self._builder.request(Service.CREDIT, Type.SALE, 1200, "tok-second")
        return self._sell_and_void(node, sale, self._builder.follow(sale, Type.VOID, 1200))

    async def _sell_and_void(self, node: str, sale: Request, void: Request) -> None:
        """Submit a sale with its void, and report a violation if only the void is refused."""
        sold, voided = await self._settle(node, sale, void)
        approved = isinstance(sold, Receipt) and sold.outcome == Outcome.APPROVED
        if isinstance(voided, Refusal) and voided.kind is RefusalKind.ARCHIVED:
            self._sim.emit(EventKind.ARCHIVED, self.name, void.key)  # the observer checks its date
        elif approved and self._is_denied(voided):
            why = voided.message if isinstance(voided, Refusal) else voided.reason
            self._sim.report_violation(
                "C5", f"{node} settles {sale.key}, and refuses its void: {why}"
            )

    def _is_denied(self, voided: Receipt | Refusal) -> bool:
        """Whether a void's answer is wrong, given that its sale was approved.

        A service window may begin while the sale is out at an acquirer.
        """
        if not isinstance(voided, Refusal):
            return voided.response_code == ORIGINAL_NOT_FOUND
        return not (self._sim.acquirers and voided.kind is RefusalKind.SERVICE_RESTRICTED)

    async def _settle(self, node: str, *requests: Request) -> list[Receipt | Refusal]:
        """Submit requests together, in order, and return their responses."""

        async def submit_all(process: NodeIncarnation) -> list[Receipt | Refusal]:
            """Submit all the requests to the node's engine at once, and await their responses."""
            answers: list[asyncio.Future[Receipt | Refusal]] = []
            try:
                for each in requests:
                    answers.append(process.payments.submit(to_ledger_command(each)))
            except EngineError:
                for answer in answers:
                    answer.cancel()
                raise
            return await asyncio.gather(*answers)

        return await call(self._sim, self.name, node, "settle", submit_all, 2.0)


def to_ledger_command(request: Request) -> Command:
    """Convert a terminal's payment request to a ledger command, as the API server does."""
    message = encode(request)
    assert isinstance(message, SettleRequest), request
    command = messages.settle_command(message)
    assert isinstance(command, Command), command
    return command
