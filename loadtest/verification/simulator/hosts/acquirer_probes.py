"""Clients that act on payments while they are pending at an acquirer (Q3), or held (Q8)."""

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from typing import Final

from loadtest.client.request import Request, Type
from loadtest.client.services import Service
from loadtest.load.traffic import RequestBuilder, dcc_offer
from loadtest.verification.simulator.hosts.acquirer import SimAcquirer
from loadtest.verification.simulator.hosts.acquirer_observer import AcquirerObserver, Committed
from loadtest.verification.simulator.hosts.grpc import CallFailed
from loadtest.verification.simulator.hosts.node import ClusterContext, NodeIncarnation, call
from loadtest.verification.simulator.hosts.probes import Probe, to_ledger_command
from loadtest.verification.simulator.plan import BUSINESS_DATE
from node.acquirers.held import HeldMessage
from node.ledger import commands
from node.ledger.commands import Outcome, Receipt
from node.ledger.services import PAIRS

_NEWEST: Final = 4
"""How many of the latest payments to sample. They are the likeliest to be pending still."""

_TIMEOUT_S: Final = 3.0
_PATIENCE_S: Final = (0.0, 0.3)
_AMOUNT: Final = 3_000

_FOLLOW_UPS: Final = {
    Type.AUTHORISE: (
        ((Type.CAPTURE, 2_500), (Type.REFUND, 400), (Type.REFUND, 700)),
        ((Type.CAPTURE, _AMOUNT), (Type.VOID, _AMOUNT)),
        ((Type.REVERSAL, _AMOUNT),),
    ),
    Type.SALE: (((Type.REFUND, 1_000), (Type.REFUND, 2_000)), ((Type.VOID, _AMOUNT),)),
}
"""Sequences of follow-ups with their amounts, by the type of the payment."""


def _leader_or(sim: ClusterContext, node: str) -> str:
    """Return the node that holds the leader key, or else `node`."""
    leader = sim.etcd.leader
    return leader.node if leader is not None and leader.node in sim.nodes else node


class PendingInquiryProbe(Probe):
    """Checks that an inquiry never denies a payment that was pending before it began."""

    def __init__(self, sim: ClusterContext, observer: AcquirerObserver) -> None:
        super().__init__("help-desk", "help-desk", (0.1, 0.4), sim, ())
        self._observer = observer

    def _next_request(self) -> Awaitable[object] | None:
        """Return an inquiry about a recently committed payment, or None if there is none."""
        recent, node = self._observer.routed[-_NEWEST:], self._random_node()
        if self._rng.random() < 0.8:
            node = _leader_or(self._sim, node)
        return self._inquire(self._rng.choice(recent), node) if recent else None

    async def _inquire(self, payment: Committed, node: str) -> None:
        """Report a violation if `node` denies a payment that no forced failover has discarded."""
        sim, key = self._sim, payment.command.key
        found = await call(
            sim,
            self.name,
            node,
            "inquiry",
            lambda process: process.payments.inquire(key),
            _TIMEOUT_S,
        )
        is_denied = found.record is None and not found.horizon.covers(key)
        if is_denied and not self._observer.is_discarded(payment.entry.hash):
            sim.report_violation("Q3", f"{node} denies {key}, which was pending")


class ImpatientMerchant(Probe):
    """Reverses payments without awaiting their result, and sends follow-ups in quick succession.

    Ordinary terminals wait for ten seconds, and seldom have two advices queued for one payment.
    """

    def __init__(self, sim: ClusterContext) -> None:
        super().__init__("third-shop", "third-shop", (0.2, 0.8), sim, ())
        self._builder = RequestBuilder("SHOP-THIRD", "TTHIRD", BUSINESS_DATE, self._rng)
        services = (name for each in sim.setup.acquirers for name in each.settings.services)
        self._services = [Service[name] for name in services]

    def _next_request(self) -> Awaitable[object]:
        """Return the calls for one payment and what follows it."""
        rng, service = self._rng, self._rng.choice(self._services)
        self._builder.set_date(self._sim.business_date())
        kind = rng.choice((Type.SALE, Type.AUTHORISE)) if service is Service.CREDIT else Type.SALE
        dcc = dcc_offer(rng, _AMOUNT) if service is Service.DCC else None
        payment = self._builder.request(
            service, kind, _AMOUNT, f"tok-{rng.getrandbits(32):x}a", dcc
        )
        return (
            self._pay_and_reverse(payment) if rng.random() < 0.4 else self._pay_and_amend(payment)
        )

    async def _pay_and_reverse(self, payment: Request) -> None:
        """Send a payment, and shortly afterwards its reversal."""

        async def reverse() -> None:
            """Send the reversal once the customer's patience has run out."""
            await asyncio.sleep(self._rng.uniform(*_PATIENCE_S))
            await self._submit(self._builder.follow(payment, Type.REVERSAL, _AMOUNT))

        await asyncio.gather(self._submit(payment), reverse())

    async def _pay_and_amend(self, payment: Request) -> None:
        """Send a payment and then follow-ups, for as long as each one is approved."""
        is_approved = await self._submit(payment)
        for kind, amount in self._rng.choice(_FOLLOW_UPS[Type(payment.type)]):
            if is_approved and (payment.service, kind) in PAIRS:
                is_approved = await self._submit(self._builder.follow(payment, kind, amount))

    async def _submit(self, request: Request) -> bool:
        """Send a request once to the leader, and return whether it is known to be approved."""
        sim, command = self._sim, to_ledger_command(request)
        node = _leader_or(sim, self._random_node())
        with suppress(CallFailed):
            answer = await call(
                sim, self.name, node, "settle", lambda at: at.payments.submit(command), _TIMEOUT_S
            )
            return isinstance(answer, Receipt) and answer.outcome == Outcome.APPROVED
        return False


class HeldMessageOperator(Probe):
    """Resends held messages, or settles them with the acquirer by hand and dismisses them.

    Its calls may overlap or be repeated, as those of several operators would.
    """

    def __init__(self, sim: ClusterContext, acquirers: Mapping[str, SimAcquirer]) -> None:
        super().__init__("back-office", "back-office", (0.3, 1.0), sim, ())
        self._acquirers = acquirers

    async def _next_request(self) -> None:
        """Decide on every message that the leader lists."""
        sim, node = self._sim, _leader_or(self._sim, self._random_node())
        held = await call(sim, self.name, node, "held", _list_held, _TIMEOUT_S)
        await asyncio.gather(*(self._decide(node, each) for each in held))

    async def _decide(self, node: str, message: HeldMessage) -> None:
        """Resend a message, or dismiss it. One that was rejected again and again is dismissed."""
        kind = commands.Type.RESEND
        if message.version > 1 or self._rng.random() < 0.3:
            if message.dismissal_wait_ms:
                return
            kind = commands.Type.DISMISS
            self._acquirers[message.acquirer].settle_by_hand(message.rrn)

        def decide(process: NodeIncarnation) -> Awaitable[bool]:
            """On the node, commit the decision."""
            named = message.payment_key, message.rrn, message.version
            return process.held.decide(kind, *named, operator=self.name, reason="simulated")

        with suppress(CallFailed):
            await call(self._sim, self.name, node, "decide", decide, _TIMEOUT_S)


async def _list_held(process: NodeIncarnation) -> list[HeldMessage]:
    """On a node, list the held messages."""
    return [each async for batch in process.held.read() for each in batch]
