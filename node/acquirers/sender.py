"""Sends one acquirer its advices and reversals, and commits its responses (Q4, Q6, Q8, Q9)."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count
from typing import Final

from msgspec.structs import replace

from node.acquirers import policy
from node.acquirers.link import REMEMBERED_REQUESTS, Link
from node.acquirers.policy import Reply
from node.acquirers.tasks import Tasks
from node.acquirers.turns import Turns
from node.engine import Engine, EngineError
from node.ledger.acquired import reverse_again_command
from node.ledger.commands import AcquirerResult, Receipt, Type, result_command
from node.ledger.tables import OutboxItem

RETRY_S: Final = (0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
"""Delays between the attempts to deliver a message; the last one repeats."""

REJECTED_RETRY_S: Final = 10.0
"""The delay after a rejection that this node cannot record in the ledger."""

COMMIT_RETRY_S: Final = 0.2

SENDS_MAX: Final = 64
"""The messages per link that await a response, or its commit, at one time."""

_URGENT_TYPES: Final = frozenset({Type.REVERSAL, Type.VOID})


@dataclass(slots=True, eq=False)
class Delivery:
    """This node's attempts to deliver one version of a message.

    Without `item`, the message is read from the outbox of `terminal` at each turn. `was_refused`
    says that the acquirer's latest response has deferred or rejected it.
    """

    terminal: str
    merchant: str
    rrn: str
    version: int
    is_urgent: bool
    item: OutboxItem | None
    attempts: int = 0
    was_refused: bool = False
    is_second_reversal: bool = False
    is_over: bool = False

    @classmethod
    def of(cls, terminal: str, item: OutboxItem, *, keeps_item: bool) -> Delivery:
        """Build the delivery of an item in a terminal's outbox."""
        merchant, is_urgent = item.command.merchant, item.command.type in _URGENT_TYPES
        kept = item if keeps_item else None
        return cls(terminal, merchant, item.rrn, item.version, is_urgent, kept)


class Sender:
    """Gives each delivery one attempt per turn, while `run` runs. A waiting one takes no place.

    `read_item` returns a delivery's message, or None if it is no longer due, and raises
    `EngineError`. `on_change` gets the key of a payment whose outbox this sender has changed.
    """

    def __init__(
        self,
        engine: Engine,
        link: Link,
        *,
        is_serving: Callable[[], bool],
        read_item: Callable[[Delivery], Awaitable[OutboxItem | None]],
        on_change: Callable[[str], None],
    ) -> None:
        self.deliveries = 0
        """How many are in progress."""
        self.unrecorded: set[Delivery] = set()
        """The rejected messages that the ledger could not hold, and that are being repeated."""
        self._loop = asyncio.get_running_loop()
        self._engine = engine
        self._link = link
        self._is_serving = is_serving
        self._read_item = read_item
        self._on_change = on_change
        self._tasks = Tasks()
        self._turns: Turns[Delivery] = Turns()
        self._has_turns = asyncio.Event()
        self._places = asyncio.Semaphore(SENDS_MAX)
        self._reversed: OrderedDict[str, None] = OrderedDict()  # the RRNs of undone payments

    async def run(self) -> None:
        """Start the next attempt whenever the link is up and has room, until cancelled."""
        try:
            while True:
                await self._has_turns.wait()
                await self._places.acquire()
                is_up = await self._link.wait_until_up(RETRY_S[-1])
                if is_up and (delivery := self._turns.take()) is not None:
                    self._tasks.start(self._take_turn(delivery))
                    continue
                self._places.release()
                if is_up:
                    self._has_turns.clear()
        finally:
            self._tasks.cancel()

    def start(self, delivery: Delivery) -> None:
        """Repeat a message until the ledger has the acquirer's final response, or until `stop`."""
        self.deliveries += 1
        self._queue(delivery)

    def stop(self, delivery: Delivery) -> None:
        """End a delivery, unless it is over."""
        if not delivery.is_over:
            delivery.is_over, delivery.item = True, None
            self.deliveries -= 1
            self.unrecorded.discard(delivery)

    def _queue(self, delivery: Delivery) -> None:
        """Make a delivery wait for its next turn."""
        if not delivery.is_over:
            merchant, terminal = delivery.merchant, delivery.terminal
            self._turns.add(merchant, terminal, delivery, is_urgent=delivery.is_urgent)
            self._has_turns.set()

    async def _take_turn(self, delivery: Delivery) -> None:
        """Make one attempt, then give up the place and schedule any further one."""
        delay_s: float | None = RETRY_S[-1]  # also after a defect, which `Tasks` logs
        try:
            delay_s = await self._attempt(delivery)
        except EngineError:
            delay_s = COMMIT_RETRY_S
        finally:
            self._places.release()
            if delay_s is None:
                self.stop(delivery)
            else:
                self._loop.call_later(delay_s, self._queue, delivery)

    async def _attempt(self, delivery: Delivery) -> float | None:
        """Send a message once. Return the delay before its next turn, or None if it needs none."""
        link = self._link
        item = delivery.item or (
            await self._read_item(delivery) if self._is_due(delivery) else None
        )
        if item is None or not self._is_due(delivery):
            return None
        is_repeat = delivery.attempts > 0 or item.version > 0
        reply, code = await self._exchange(delivery, item, is_repeat=is_repeat)
        delivery.attempts += 1
        if reply is Reply.REPEAT:
            return _backoff_s(delivery.attempts)
        is_rejected = reply is Reply.REJECTED
        if not (is_rejected or delivery.is_second_reversal) and _needs_second_reversal(link, item):
            # It stays in the outbox meanwhile, so a failover cannot lose the second one (Q6).
            delivery.is_second_reversal, delivery.attempts = True, 0
            return link.settings.reverse_again_ms / 1000
        if delivery not in self.unrecorded:
            link.counts["delivered"] += 1
            link.counts["unmatched_reversals"] += reply is Reply.NOTHING_TO_REVERSE
            if is_rejected:
                self._report_rejection(item, code)
        if await self._commit(delivery, item, Type.HOLD if is_rejected else Type.ACKNOWLEDGE, code):
            return None
        if not delivery.is_over:
            self.unrecorded.add(delivery)
        return REJECTED_RETRY_S

    def _is_due(self, delivery: Delivery) -> bool:
        """Whether this node serves, and has not seen that the message needs no further attempt."""
        return self._is_serving() and not delivery.is_over

    async def _exchange(
        self, delivery: Delivery, item: OutboxItem, *, is_repeat: bool
    ) -> tuple[Reply, str]:
        """Send a message, and return what the response means and its code."""
        link = self._link
        request = policy.request_for(item, is_repeat=is_repeat)
        if (response := await link.exchange(request, link.timeout_s)) is None:
            return Reply.REPEAT, ""
        is_reversed = item.payment_rrn in self._reversed
        reply = policy.judge_reply(
            item,
            response.code,
            link.settings.codes,
            is_reversed=is_reversed,
            was_refused=delivery.was_refused,
        )
        delivery.was_refused = reply in (Reply.REPEAT, Reply.REJECTED)
        if reply is Reply.ACCEPTED and item.command.type in _URGENT_TYPES and not is_reversed:
            link.counts["matched_reversals"] += 1
            self._reversed[item.payment_rrn] = None
            if len(self._reversed) > REMEMBERED_REQUESTS:
                self._reversed.popitem(last=False)
        return reply, response.code

    async def _commit(self, delivery: Delivery, item: OutboxItem, kind: Type, code: str) -> bool:
        """Acknowledge or hold a message. Return False if the log format cannot hold it yet."""
        result = AcquirerResult(item.rrn, code)
        command = result_command(kind, item.payment_key, result, item.version)
        while self._is_serving():
            try:
                answer = await self._engine.submit(command)
            except EngineError:
                await asyncio.sleep(COMMIT_RETRY_S)
                continue
            if not isinstance(answer, Receipt):
                return False
            break
        self.stop(delivery)
        self._on_change(item.payment_key)
        return True

    async def reverse_late_approval(self, reversal: OutboxItem) -> None:
        """Repeat a reversal from memory until the acquirer accepts it or the ledger has it (Q6).

        A deposed leader can do this too.
        """
        reversal = replace(reversal, version=1)  # the acquirer may have seen an earlier one
        delivery = Delivery.of("", reversal, keeps_item=False)
        try:
            for attempts in count(1):
                await self._link.wait_until_up(RETRY_S[-1])
                reply, code = await self._exchange(delivery, reversal, is_repeat=attempts > 1)
                if reply is Reply.ACCEPTED or await self._queue_in_ledger(reversal):
                    return
                if reply is Reply.REJECTED and delivery not in self.unrecorded:
                    self.unrecorded.add(delivery)
                    self._report_rejection(reversal, code)
                is_rejected = reply is Reply.REJECTED
                await asyncio.sleep(REJECTED_RETRY_S if is_rejected else _backoff_s(attempts))
        finally:
            self.unrecorded.discard(delivery)

    async def _queue_in_ledger(self, reversal: OutboxItem) -> bool:
        """Try to commit the reversal of a late approval, and return whether that succeeded."""
        try:
            answer = await self._engine.submit(reverse_again_command(reversal))
        except EngineError:
            return False
        self._on_change(reversal.payment_key)
        return isinstance(answer, Receipt)

    def _report_rejection(self, item: OutboxItem, code: str) -> None:
        """Count and log that the acquirer has rejected a message."""
        self._link.counts["rejected_advices"] += 1
        message = f"{Type(item.command.type).name} {item.rrn}"
        self._link.log(f"rejected {message} with code {code}: see `kessai acquirer held`")


def _backoff_s(attempts: int) -> float:
    """Return the delay after a number of unsuccessful attempts."""
    return RETRY_S[min(attempts, len(RETRY_S)) - 1]


def _needs_second_reversal(link: Link, item: OutboxItem) -> bool:
    """Whether a message that has its response must be sent once more, later (Q6)."""
    return policy.may_precede_payment(item, link.settings.remembers_reversals)
