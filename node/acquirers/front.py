"""Stands between the payment API and either engine, and involves acquirers where they apply."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from coordinator.records import PROBE_KEY
from kessai_wire.control_pb2 import NodeStatus
from node.acquirers.authoriser import Authoriser
from node.acquirers.certificates import LinkExpiry
from node.acquirers.forwarder import Backlog, Forwarder
from node.acquirers.held import HeldMessages
from node.acquirers.link import Link, Log
from node.acquirers.messages import Connection, Response
from node.acquirers.policy import Router, list_routes
from node.acquirers.tasks import Tasks
from node.command_queue import Answer, Pending
from node.engine import (
    AtAcquirer,
    Engine,
    EngineError,
    InquiryResult,
    NoAcquirerLink,
    OutcomeUnknown,
)
from node.ledger.admission import KEY_REUSED_REFUSAL, Refusal
from node.ledger.apply import Interim
from node.ledger.commands import Command, Receipt, Service, Type, is_same_request
from node.ledger.services import ACQUIRED_SERVICES, ACQUIRED_TYPES
from node.ledger.tables import OutboxItem
from node.settings import Acquirer

NOTICE_S: Final = 0.1
"""How long before its deadline a call is told that its payment is still at the acquirer."""


class AcquirerFront:
    """Implements `Payments` and `AcquirerWaits` while `run` runs. Event loop only.

    `without_acquirer` names the card services whose unrouted payments the ledger may decide.
    `is_shared` is true if other nodes write to the ledger too. Otherwise the owner must call
    `on_serving` whenever this node becomes the leader. `clock_ms` returns Unix time.
    `on_response_time` gets an acquirer's name and the seconds that it took to answer a payment.
    `find_linked_peer` gets an acquirer's name, and returns the address of another serving node that
    can reach it, or "". It is None if only one node serves.
    """

    def __init__(
        self,
        engine: Engine,
        acquirers: Sequence[Acquirer],
        connect: Callable[[Acquirer], Coroutine[Any, Any, Connection]],
        *,
        without_acquirer: Collection[str],
        log: Log,
        clock_ms: Callable[[], int],
        is_serving: Callable[[], bool],
        on_response_time: Callable[[str, float], None],
        is_shared: bool,
        find_linked_peer: Callable[[str], Awaitable[str]] | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.is_site_cut_off = False
        """Set while only the standby site can reach an acquirer. Probes then fail (Q10)."""
        self._find_linked_peer = find_linked_peer
        self._engine = engine
        self._clock_ms = clock_ms
        self._router = Router(acquirers)
        exempt = {Service[name] for name in without_acquirer}
        self._needs_acquirer = ACQUIRED_SERVICES - exempt if acquirers else frozenset()
        self._tasks = Tasks()
        self._payments: dict[str, Pending] = {}
        self._adopted: set[str] = set()  # the keys in `_payments` that the forwarder saw pending
        self._expiries = {each.name: LinkExpiry(each) for each in acquirers}
        self.links = {
            each.name: Link(each, connect, log, clock_ms, self._on_late_response)
            for each in acquirers
        }
        self._forwarder = Forwarder(
            engine, self.links, self._adopt, is_serving=is_serving, is_shared=is_shared
        )
        self.held = HeldMessages(engine, self._forwarder.mark, self._forwarder.dismissal_wait_ms)
        self.authoriser = Authoriser(
            engine,
            self.links,
            self._forwarder,
            self._tasks,
            clock_ms=clock_ms,
            is_shared=is_shared,
            on_response_time=on_response_time,
        )

    async def run(self) -> None:
        """Keep the links signed on and the outboxes delivered, until cancelled.

        Followers sign on too, so that a new leader can send at once.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for link in self.links.values():
                    group.create_task(link.run())
                group.create_task(self._forwarder.run())
        finally:
            self._tasks.cancel()

    def on_serving(self) -> None:
        """Take over the previous leader's pending payments and undelivered messages (Q5).

        The circuit breakers are closed, because what opened them may be long over.
        """
        for link in self.links.values():
            link.breaker.record_response()
        self._forwarder.sweep_now()

    def submit(self, command: Command) -> asyncio.Future[Answer]:
        """Submit a command as `Engine.submit` does, and return a future for its final answer.

        Cancelling the future does not stop a command that may involve an acquirer.
        """
        if (payment := self._payments.get(command.key)) is not None:
            return self._join(payment, command)
        if name := self._router.acquirer_for(command):
            command = replace(command, acquirer=name)
            return self._join(self._start(command, self._authorise(command)), command)
        if command.type in ACQUIRED_TYPES and command.service in self._needs_acquirer:
            decline = self.authoriser.decline_unrouted(command)
            return self._join(self._start(command, decline), command)
        original = self._payments.get(command.original_key)
        if original is not None and command.type != Type.REVERSAL:
            decided = self._join(original, original.command)
            return self._join(self._start(command, self._submit_after(decided, command)), command)
        return self._submit_to_engine(command)

    async def _authorise(self, command: Command) -> Answer:
        """Run a payment, unless its link is down and its terminal can go to another node (Q10)."""
        link = self.links[command.acquirer]
        if link.problem and self._find_linked_peer is not None:
            peer = await self._find_linked_peer(command.acquirer)
            if peer and link.problem:
                raise NoAcquirerLink(peer)
        return await self.authoriser.run(command)

    def release_stranded_callers(self, leader_endpoint: str) -> None:
        """Send to the new leader those callers whose payments wait here for a failed link (Q10)."""
        for payment in self._payments.values():
            link = self.links.get(payment.command.acquirer)
            if link is not None and (link.problem or link.is_suspect):
                payment.fail(partial(OutcomeUnknown, leader_endpoint))

    def limit_wait(self, key: str, answer: asyncio.Future[Answer], remaining_s: float) -> None:
        """Fail `answer` with `AtAcquirer` shortly before its caller's deadline, if that applies."""
        if key in self._payments and remaining_s > 2 * NOTICE_S:
            timer = self._loop.call_later(remaining_s - NOTICE_S, self._report_wait, key, answer)
            answer.add_done_callback(lambda _: timer.cancel())

    def _report_wait(self, key: str, answer: asyncio.Future[Answer]) -> None:
        """Tell a caller that the acquirer is late. A late commit must still look like a timeout."""
        if not answer.done() and key in self.authoriser.keys_at_acquirers:
            answer.set_exception(AtAcquirer())

    async def _submit_after(self, decided: asyncio.Future[Answer], command: Command) -> Answer:
        """Submit a follow-up once its payment has a result, or it would find no original (C5)."""
        await decided
        return await self._submit_to_engine(command)

    def _submit_to_engine(self, command: Command) -> asyncio.Future[Answer]:
        """Submit a command that the ledger decides alone."""
        answer = self._engine.submit(command)
        if command.original_key and command.service in ACQUIRED_SERVICES:
            answer.add_done_callback(partial(self._on_follow_up_done, command))
            return asyncio.shield(answer)
        return answer

    def _on_follow_up_done(self, command: Command, answer: asyncio.Future[Answer]) -> None:
        """Deliver the message that a capture, refund, void or reversal may have queued."""
        if answer.cancelled() or answer.exception() or isinstance(answer.result(), Receipt):
            self._forwarder.mark(command.original_key)

    def _join(self, payment: Pending, command: Command) -> asyncio.Future[Answer]:
        """Return a future for the answer to a payment that is in progress here (Q3)."""
        future: asyncio.Future[Answer] = self._loop.create_future()
        if is_same_request(command.fingerprint, payment.command.fingerprint):
            payment.futures.append(future)
        else:
            future.set_result(KEY_REUSED_REFUSAL)
        return future

    def _start(self, command: Command, work: Coroutine[Any, Any, Answer]) -> Pending:
        """Run `work` in the background as the only run for the command's key."""
        payment = self._payments[command.key] = Pending(command, [], self._loop.time())
        self._tasks.start(self._answer_callers(payment, work))
        return payment

    async def _answer_callers(self, payment: Pending, work: Coroutine[Any, Any, Answer]) -> None:
        """Await a payment's answer or error, and pass it to everyone who has joined."""
        key, answer = payment.command.key, None
        try:
            payment.resolve(answer := await work)
        except EngineError as error:
            payment.fail(partial(_identity, error))
        finally:
            del self._payments[key]
            payment.fail(OutcomeUnknown)  # affects callers only after a cancellation or a defect
            was_adopted = key in self._adopted
            self._adopted.discard(key)
        if was_adopted and not isinstance(answer, Receipt):  # the next sweep may be a minute away
            self._forwarder.retry_payment(key)

    def _on_late_response(self, link: Link, response: Response) -> bool:
        """Pass on a response that no request awaits; return whether its payment is known."""
        return self.authoriser.on_late_response(link, response)

    def _adopt(self, item: OutboxItem) -> None:
        """Resolve a pending payment that no node is working on."""
        self._adopted.add(item.command.key)
        if item.command.key not in self._payments:
            self._start(item.command, self.authoriser.recover(item.command, has_waited=True))

    async def inquire(self, key: str) -> InquiryResult:
        """Look up a key as `Engine.inquire` does, but wait for a pending payment's result (Q3)."""
        found = await self._engine.inquire(key)
        if key == PROBE_KEY and self.is_site_cut_off:
            raise NoAcquirerLink()
        if found.record is not None or key == PROBE_KEY:
            return found
        item = None if key in self._payments else await self.authoriser.find_pending(key)
        if item is not None and key not in self._payments:
            self._start(item.command, self.authoriser.recover(item.command))
        if (payment := self._payments.get(key)) is not None:
            await self._join(payment, payment.command)
        # Also without an item: the payment may have been resolved between the two reads.
        return await self._engine.inquire(key)

    async def read_interim_totals(self, terminal: str, service: int) -> Interim | Refusal:
        """Return a terminal's open totals, which exclude its pending payments."""
        return await self._engine.read_interim_totals(terminal, service)

    def status(self) -> NodeStatus:
        """Return the engine's status."""
        return self._engine.status()

    def add_to(self, status: NodeStatus) -> None:
        """Add each link's state and counters to a node's status.

        An acquirer that has a backlog but no settings is listed as "unconfigured".
        """
        backlogs, now_ms = self._forwarder.sum_backlogs(), self._clock_ms()
        for name in {**self.links, **backlogs}:
            backlog = backlogs.get(name, Backlog())
            added = status.acquirers.add(name=name, state="unconfigured", queued=backlog.messages)
            added.held, added.holds_rejections = backlog.held, True
            if backlog.messages:
                added.oldest_queued_ms = max(0, now_ms - backlog.oldest_ms)
            if (link := self.links.get(name)) is None:
                continue
            connected = "not-responding" if link.breaker.is_open else "up"
            added.state, added.detail = "down" if link.problem else connected, link.detail
            added.is_connecting = link.is_connecting
            added.address = link.addresses.in_use or link.settings.address
            added.is_at_backup = added.address != link.settings.address
            added.in_flight = link.payments_in_flight
            self._expiries[name].add_to(added, self._loop.time())
            added.routes.extend(list_routes(link.settings))
            added.unrecorded_rejections = len(self._forwarder.senders[name].unrecorded)
            added.may_repeat = link.settings.repeats
            added.omits_original_time = not link.settings.original_time
            for field, total in link.counts.items():
                setattr(added, field, total)


def _identity(error: EngineError) -> EngineError:
    """Return the error itself, for `Pending.fail`."""
    return error
