"""Takes one payment from its first commit, through the acquirer, to its result (Q1 to Q6)."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from coordinator.runtime.clocks import wait_for_event
from node.acquirers import policy
from node.acquirers.forwarder import Forwarder
from node.acquirers.link import REMEMBERED_REQUESTS, Link
from node.acquirers.messages import MESSAGE_TYPE, ONLINE_KINDS, Response
from node.acquirers.tasks import Tasks
from node.command_queue import Answer
from node.engine import CommitUnconfirmed, Engine, EngineError, OutcomeUnknown
from node.ledger.acquired import reversal_of
from node.ledger.admission import KEY_REUSED_REFUSAL
from node.ledger.commands import (
    HELD_FORMAT,
    NO_ACQUIRER,
    AcquirerResult,
    Command,
    Outcome,
    Receipt,
    Type,
    is_same_request,
    result_command,
)
from node.ledger.services import APPROVED
from node.ledger.tables import (
    OutboxItem,
    Table,
    decode_outbox,
    decode_record,
    find_pending,
    terminal_of,
)

POLL_S: Final = 0.05
"""How often a node checks whether another node has resolved a payment."""

DRAIN_S: Final = 1.0
"""How long a planned handover waits for payments that are out at an acquirer."""

WATCH_S: Final = 120.0
"""How long a node tries to learn the fate of an approval that it could not commit."""

LEDGER_POLL_S: Final = 1.0
"""How often it reads the ledger meanwhile."""

_ONLINE_TYPES: Final = frozenset(MESSAGE_TYPE[kind] for kind in ONLINE_KINDS)


class Authoriser:
    """Runs payments, new or orphaned. The caller ensures that each key has only one run here."""

    def __init__(
        self,
        engine: Engine,
        links: Mapping[str, Link],
        forwarder: Forwarder,
        tasks: Tasks,
        *,
        clock_ms: Callable[[], int],
        is_shared: bool,
        on_response_time: Callable[[str, float], None],
    ) -> None:
        self.keys_at_acquirers: set[str] = set()
        self._loop = asyncio.get_running_loop()
        self._engine = engine
        self._links = links
        self._forwarder = forwarder
        self._tasks = tasks
        self._clock_ms = clock_ms
        self._is_shared = is_shared
        self._on_response_time = on_response_time
        self._draining: asyncio.Event | None = None
        self._drained = asyncio.Event()
        self._uncommitted: OrderedDict[str, AcquirerResult] = OrderedDict()  # by RRN
        self._unapproved: OrderedDict[str, OutboxItem] = OrderedDict()  # sent payments, by RRN
        self._watched: set[str] = set()  # the RRNs of approvals whose fate is being read

    async def run(self, command: Command) -> Answer:
        """Return the final answer to a payment that names its acquirer. Raises `EngineError`."""
        link = self._links[command.acquirer]
        if link.is_reconnecting:
            await self._wait_for_reconnection(link, command.key)
        if self._draining is not None and not link.settings.repeats:
            await self._draining.wait()
        if cause := link.reason_to_refuse():
            # Stored, and not merely refused: only the ledger knows whether the key is pending.
            result = policy.decline_unsent(command, cause)
            answer = await self._submit_and_resolve(replace(command, result=result))
            if isinstance(answer, Receipt) and answer.reason == result.reason:
                link.counts["refused"] += not answer.replayed
            return answer
        link.payments_in_flight += 1
        try:
            return await self._submit_and_resolve(command)
        finally:
            link.payments_in_flight -= 1
            if self._draining is not None and self._is_drained():
                self._drained.set()

    async def decline_unrouted(self, command: Command) -> Answer:
        """Store the decline of a card payment that no acquirer takes (Q12). Raises `EngineError`.

        A retry keeps the result that its key has, or awaits, from before the routes changed.
        """
        result = policy.decline_unsent(command, "the centre has no acquirer for this card")
        return await self._submit_and_resolve(replace(command, acquirer=NO_ACQUIRER, result=result))

    async def _wait_for_reconnection(self, link: Link, key: str) -> None:
        """Hold a new payment while its link reconnects, and list its key as waiting meanwhile."""
        self.keys_at_acquirers.add(key)
        try:
            await link.wait_for_reconnection()
        finally:
            self.keys_at_acquirers.discard(key)

    async def drain(self) -> None:
        """Let the payments finish that a new leader could not repeat, for at most `DRAIN_S`.

        New ones wait meanwhile. The caller must start its handover before it awaits anything else.
        """
        if self._is_drained():
            return
        draining = self._draining = self._draining or asyncio.Event()
        self._drained.clear()
        try:
            await wait_for_event(self._drained, DRAIN_S)
        finally:
            self._draining = None
            draining.set()

    def _is_drained(self) -> bool:
        """Whether no payment is in progress that a new leader would have to give up."""
        links = self._links.values()
        return not any(link.payments_in_flight and not link.settings.repeats for link in links)

    async def _submit_and_resolve(self, command: Command) -> Answer:
        """Commit a payment as pending, unless it is known, and then obtain its result."""
        answer = await self._engine.submit(command)
        if not isinstance(answer, Receipt) or answer.outcome != Outcome.PENDING:
            return answer
        try:
            if answer.replayed:
                return await self.recover(command)
            item = OutboxItem(answer.rrn, answer.settled_at_ms, command)
            return await self._commit(item, await self._ask(item, is_repeat=False))
        except EngineError as error:
            # Any other error would tell the terminal that nothing was logged.
            unknown = CommitUnconfirmed if self._is_shared else OutcomeUnknown
            raise unknown(error.leader_endpoint) from error

    async def find_pending(self, key: str) -> OutboxItem | None:
        """Read the outbox item of a pending payment. Raises `EngineError`."""
        terminal = terminal_of(key)
        row = (await self._engine.read_rows(Table.OUTBOX, (terminal,))).get(terminal)
        return None if row is None else find_pending(decode_outbox(row), key)

    async def recover(self, command: Command, *, has_waited: bool = False) -> Answer:
        """Resolve a payment that was pending before this run, and return its answer (Q5).

        Unless `has_waited`, it first waits for another node that may still expect the response.
        """
        started = self._loop.time()
        while (item := await self.find_pending(command.key)) is not None:
            link = self._links.get(item.command.acquirer)
            if (result := self._uncommitted.pop(item.rrn, None)) is not None:
                return await self._commit(item, result)
            if link and policy.may_repeat(item, link.settings.repeats, self._clock_ms()):
                return await self._commit(item, await self._ask(item, is_repeat=True))
            is_orphan = has_waited or not self._is_shared
            if is_orphan or link is None or self._loop.time() - started >= link.timeout_s:
                if link:
                    link.counts["orphans_given_up"] += 1
                cause = "the acquirer's response was lost in a failover"
                return await self._commit(item, policy.give_up(item, cause))
            await asyncio.sleep(POLL_S)
        return _answer_to(command, await self._read_receipt(command.key), is_replay=True)

    async def _ask(self, item: OutboxItem, *, is_repeat: bool) -> AcquirerResult:
        """Obtain a payment's result from its acquirer, and list its key as waiting meanwhile."""
        self.keys_at_acquirers.add(item.command.key)
        try:
            return await self._exchange(item, is_repeat=is_repeat)
        finally:
            self.keys_at_acquirers.discard(item.command.key)

    async def _exchange(self, item: OutboxItem, *, is_repeat: bool) -> AcquirerResult:
        """Send a pending payment to its acquirer, and return the response or give up.

        If the acquirer detects duplicates, the request is repeated halfway through the timeout and
        after each reconnection.
        """
        link = self._links[item.command.acquirer]
        repeats, started = link.settings.repeats, self._loop.time()
        deadline, wait_s = started + link.timeout_s, link.timeout_s / (2 if repeats else 1)
        _remember(self._unapproved, item.rrn, item)
        while await link.wait_until_up(deadline - self._loop.time()):
            link.counts["repeats"] += is_repeat
            request = policy.request_for(item, is_repeat=is_repeat)
            response = await link.exchange(request, min(wait_s, deadline - self._loop.time()))
            if response is not None:
                link.record_payment(is_answered=True)
                link.counts["approved" if response.code == APPROVED else "declined"] += 1
                if response.code in link.settings.codes.repeat:
                    link.counts["undecided"] += 1
                self._on_response_time(link.settings.name, self._loop.time() - started)
                if response.code == APPROVED:  # after any other code, an approval may still follow
                    self._unapproved.pop(item.rrn, None)
                return policy.result_of_response(
                    item, response, link.settings.codes, is_repeat=is_repeat
                )
            if not repeats or self._loop.time() + POLL_S >= deadline:
                break
            is_repeat = True
        link.record_payment(is_answered=False, started_at=started)
        return policy.give_up(item, "the acquirer did not respond")

    async def _commit(self, item: OutboxItem, result: AcquirerResult) -> Answer:
        """Commit a payment's result, and return what the ledger decided (Q2)."""
        key, is_approval = item.command.key, result.code == APPROVED
        try:
            receipt = await self._engine.submit(result_command(Type.RESOLVE, key, result))
        except EngineError:
            _remember(self._uncommitted, item.rrn, result)
            self._forwarder.retry_payment(key)
            if is_approval:
                self._tasks.start(self._reverse_unless_sold(item))
            raise
        assert isinstance(receipt, Receipt), "no pre-check refuses a RESOLVE"
        is_discarded = receipt.outcome == Outcome.INTERNAL
        if not policy.is_sale_of(receipt, item):
            if is_approval and (receipt.replayed or is_discarded):
                self._tasks.start(self._reverse_unless_sold(item))
            if is_approval or result.needs_reversal:
                self._forwarder.mark(key)
        return _answer_to(item.command, None if is_discarded else receipt)

    def on_late_response(self, link: Link, response: Response) -> bool:
        """Reverse a payment if its approval follows a timeout or another response (Q6).

        Returns whether the response is about a payment that this node has sent.
        """
        item = self._unapproved.get(response.rrn)
        if (
            item is None
            or item.command.acquirer != link.settings.name
            or response.request_type not in _ONLINE_TYPES
        ):
            return False
        if response.code == APPROVED or response.code in link.settings.codes.conditional:
            del self._unapproved[response.rrn]
            self._tasks.start(self._reverse_unless_sold(item))
        return True

    async def _reverse_unless_sold(self, item: OutboxItem) -> None:
        """Wait for the ledger's decision on an approved payment, and reverse it if it is no sale.

        The queued reversal may have reached the acquirer before the payment did (Q6).
        """
        if item.rrn in self._watched:  # every failed commit of the approval starts this again
            return
        link, deadline = self._links[item.command.acquirer], self._loop.time() + WATCH_S
        self._watched.add(item.rrn)
        try:
            while True:
                is_sold = await self._read_is_sold(item)
                if is_sold is not None or self._loop.time() >= deadline:
                    break
                await asyncio.sleep(LEDGER_POLL_S)
        finally:
            self._watched.discard(item.rrn)
        if is_sold is False:
            link.counts["late_approvals"] += 1
            reversal = reversal_of(item, self._clock_ms(), was_approved=True)
            if self._engine.status().log_format < HELD_FORMAT:  # field 90 still has zeros
                reversal = replace(reversal, original_stamp_ms=0)
            await self._forwarder.senders[link.settings.name].reverse_late_approval(reversal)

    async def _read_is_sold(self, item: OutboxItem) -> bool | None:
        """Read whether a payment has become a sale; None if that is undecided or unreadable."""
        key, may_be_pending = item.command.key, True
        try:
            if self._is_shared:  # its reads are current, so they also show a discarded payment
                pending = await self.find_pending(key)
                may_be_pending = pending is not None and pending.rrn == item.rrn
            receipt = await self._read_receipt(key)
        except EngineError:
            return None
        if receipt is not None:
            return policy.is_sale_of(receipt, item)
        return None if may_be_pending else False

    async def _read_receipt(self, key: str) -> Receipt | None:
        """Read a payment's final receipt from this node's copy of the ledger."""
        row = (await self._engine.read_rows(Table.RECORD, (key,))).get(key)
        return None if row is None else decode_record(row).receipt


def _answer_to(command: Command, receipt: Receipt | None, *, is_replay: bool = False) -> Answer:
    """Return a key's final receipt if it is this command's. Raises `OutcomeUnknown` without one."""
    if receipt is None:  # a forced failover or a restore has discarded the pending payment
        raise OutcomeUnknown()
    is_tombstone = not receipt.fingerprint
    if not (is_tombstone or is_same_request(receipt.fingerprint, command.fingerprint)):
        return KEY_REUSED_REFUSAL
    return replace(receipt, replayed=True) if is_replay else receipt


def _remember[T](memory: OrderedDict[str, T], rrn: str, value: T) -> None:
    """Add an entry, and drop the oldest one beyond the limit."""
    memory[rrn] = value
    if len(memory) > REMEMBERED_REQUESTS:
        memory.popitem(last=False)
