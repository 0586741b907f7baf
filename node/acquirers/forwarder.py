"""Store-and-forward: reads the ledger's outboxes and delivers what they hold (Q4, Q5)."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coordinator.runtime.clocks import wait_for_event
from node.acquirers import policy
from node.acquirers.link import Link
from node.acquirers.messages import Response
from node.acquirers.tasks import Tasks
from node.engine import Engine, EngineError
from node.ledger.commands import AcquirerResult, Type, result_command
from node.ledger.tables import Outbox, OutboxItem, Table, decode_outbox, terminal_of

SWEEP_S: Final = 60.0
"""How often a leader looks through all outboxes, in addition to when it starts serving."""

SHARED_SWEEP_S: Final = 1.0
"""The same where all nodes write, and none learns of another's failure."""

RETRY_S: Final = (0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
"""Delays between the attempts to deliver a message; the last one repeats."""

READ_TERMINALS: Final = 256
DELIVERIES_MAX: Final = 1000
"""The messages per link that are held in memory. The others wait in the ledger."""

SENDS_MAX: Final = 64
"""The advices and reversals per link that await a response at one time."""

_log = logging.getLogger(__name__)

_Work = tuple[str, bool]
"""A payment's key, and whether its messages are meant instead of the pending payment itself."""


class Backlog(NamedTuple):
    """The advices and reversals that await one acquirer, and the Unix time of the oldest."""

    messages: int = 0
    oldest_ms: int = 0

    def add(self, other: Backlog) -> Backlog:
        """Return the sum of two backlogs."""
        oldest_ms = min(self.oldest_ms or other.oldest_ms, other.oldest_ms or self.oldest_ms)
        return Backlog(self.messages + other.messages, oldest_ms)


class Forwarder:
    """Delivers advices and reversals, and hands orphaned pending payments to `adopt`.

    With `is_shared`, other nodes write too. This node then takes over another's item only once it
    has seen it unanswered for the acquirer's timeout.
    """

    def __init__(
        self,
        engine: Engine,
        links: Mapping[str, Link],
        adopt: Callable[[OutboxItem], None],
        *,
        is_serving: Callable[[], bool],
        is_shared: bool,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._engine = engine
        self._links = links
        self._adopt = adopt
        self._is_serving = is_serving
        self._is_shared = is_shared
        self._tasks = Tasks()
        self._to_read: dict[str, set[_Work]] = {}  # by terminal: what this node has left there
        self._retries: set[str] = set()  # the keys for which `retry_payment` has set a timer
        self._has_reads = asyncio.Event()
        self._sweep_due = asyncio.Event()
        self._deliveries: defaultdict[str, set[str]] = defaultdict(set)  # RRNs, by acquirer
        self._postponed: defaultdict[str, dict[str, None]] = defaultdict(dict)  # terminals
        self._send_slots = {name: asyncio.Semaphore(SENDS_MAX) for name in links}
        self._first_seen: dict[str, dict[tuple[str, str], float]] = {}
        self._backlogs: dict[str, dict[str, Backlog]] = {}  # by terminal, then acquirer

    async def run(self) -> None:
        """Sweep and read the outboxes until cancelled."""
        self._tasks.start(self._sweep_periodically())
        try:
            while True:
                await self._has_reads.wait()
                await self._read_marked()
        finally:
            self._tasks.cancel()

    def mark(self, payment_key: str) -> None:
        """Schedule the delivery of whatever this node may have queued for a payment."""
        self._to_read.setdefault(terminal_of(payment_key), set()).add((payment_key, True))
        self._has_reads.set()

    def retry_payment(self, payment_key: str) -> None:
        """Adopt a payment after a short delay, because this node has failed to resolve it.

        `mark` must not adopt, since another writer may still expect the acquirer's response.
        """
        if payment_key not in self._retries:
            self._retries.add(payment_key)
            self._loop.call_later(RETRY_S[1], self._mark_for_adoption, payment_key)

    def _mark_for_adoption(self, payment_key: str) -> None:
        """Schedule work on a payment, whether it is still pending or has queued a reversal."""
        self._retries.discard(payment_key)
        self.mark(payment_key)
        self._to_read[terminal_of(payment_key)].add((payment_key, False))

    def sweep_now(self) -> None:
        """Look through all outboxes, because this node has started serving."""
        self._sweep_due.set()

    def sum_backlogs(self) -> dict[str, Backlog]:
        """Return each acquirer's backlog as last read. Empty unless this node is serving."""
        sums: defaultdict[str, Backlog] = defaultdict(Backlog)
        for backlogs in self._backlogs.values() if self._is_serving() else ():
            for name, backlog in backlogs.items():
                sums[name] = sums[name].add(backlog)
        return sums

    def _mark_terminal(self, terminal: str) -> None:
        """Schedule a read of one terminal's outbox."""
        self._to_read.setdefault(terminal, set())
        self._has_reads.set()

    async def _sweep_periodically(self) -> None:
        """Schedule a read of every outbox that has, or last had, something in it."""
        while True:
            self._sweep_due.clear()
            pause_s = SHARED_SWEEP_S if self._is_shared else SWEEP_S
            if self._is_serving():
                try:
                    found = await self._engine.find_open_outboxes()
                except EngineError:
                    found, pause_s = [], SHARED_SWEEP_S
                else:
                    if not self._links and not found:  # only a removed acquirer's items can appear
                        pause_s = SWEEP_S
                for terminal in (*found, *self._backlogs, *self._first_seen):
                    self._mark_terminal(terminal)
            await wait_for_event(self._sweep_due, pause_s)

    async def _read_marked(self) -> None:
        """Read some of the marked outboxes, and start work on their items."""
        if not self._is_serving():
            self._to_read.clear()  # a sweep finds them once it serves again
        marked = dict(islice(self._to_read.items(), READ_TERMINALS))
        if not marked:
            self._has_reads.clear()
            return
        for terminal in marked:
            del self._to_read[terminal]
        try:
            rows = await self._engine.read_rows(Table.OUTBOX, list(marked))
        except EngineError:
            for terminal, own in marked.items():
                self._to_read.setdefault(terminal, set()).update(own)
            await asyncio.sleep(RETRY_S[0])
            return
        for terminal, own in marked.items():
            try:
                outbox = decode_outbox(rows[terminal]) if terminal in rows else []
            except msgspec.MsgspecError:  # the audit reports it; other terminals must not wait
                _log.error("the outbox of terminal %s cannot be read", terminal)
                continue
            self._record_backlog(terminal, outbox)
            for item in self._items_due(terminal, outbox, own):
                self._start(terminal, item)

    def _record_backlog(self, terminal: str, outbox: Outbox) -> None:
        """Remember how many of a terminal's advices and reversals await each acquirer.

        A pending payment counts too if this node has no link for it, so that it raises an alarm.
        """
        links = self._links
        queued = [
            item for item in outbox if item.original_rrn or item.command.acquirer not in links
        ]
        counts = Counter(item.command.acquirer for item in queued)
        oldest = {item.command.acquirer: item.stamp_ms for item in reversed(queued)}
        self._backlogs[terminal] = {name: Backlog(counts[name], oldest[name]) for name in counts}
        if not queued:
            del self._backlogs[terminal]

    def _items_due(self, terminal: str, outbox: Outbox, own: set[_Work]) -> list[OutboxItem]:
        """Return the items of an outbox that this node should work on now."""
        items = list(policy.next_items(outbox))
        if not self._is_shared:
            return items
        now, before = self._loop.time(), self._first_seen.pop(terminal, {})
        due = []
        for item in items:
            identity = (item.rrn, item.original_rrn)
            since = self._first_seen.setdefault(terminal, {})[identity] = before.get(identity, now)
            link = self._links.get(item.command.acquirer)
            # A node that lacks the link leaves the item to those that have it.
            is_own = (item.payment_key, bool(item.original_rrn)) in own
            if link and (is_own or now - since >= link.timeout_s):
                due.append(item)
        return due

    def _start(self, terminal: str, item: OutboxItem) -> None:
        """Start resolving a pending payment or delivering a message, unless it is in progress."""
        name = item.command.acquirer
        deliveries = self._deliveries[name]
        if not item.original_rrn:
            self._adopt(item)
        elif name not in self._links or item.rrn in deliveries:
            return
        elif len(deliveries) >= DELIVERIES_MAX:
            self._postponed[name][terminal] = None
        else:
            deliveries.add(item.rrn)
            self._tasks.start(self._deliver(self._links[name], item))

    async def _deliver(self, link: Link, item: OutboxItem) -> None:
        """Send an advice or reversal until it is acknowledged, then remove it from its outbox."""
        name, is_due = link.settings.name, partial(self._is_still_due, item)
        try:
            response = await self.send_until_answered(link, item, is_due)
            if response is not None and _needs_second_reversal(link, item):
                # It stays in the outbox meanwhile, so a failover cannot lose the second one (Q6).
                await asyncio.sleep(link.settings.reverse_again_ms / 1000)
                response = await self.send_until_answered(link, item, is_due)
            if response is not None:
                await self._acknowledge(link, item, response)
        finally:
            self._deliveries[name].discard(item.rrn)
        self.mark(item.payment_key)
        if postponed := self._postponed[name]:
            terminal = next(iter(postponed))
            del postponed[terminal]
            self._mark_terminal(terminal)

    def _is_still_due(self, item: OutboxItem) -> bool:
        """Whether this node serves, and has not seen that another one has delivered the item."""
        seen = self._first_seen.get(terminal_of(item.payment_key), ())
        return self._is_serving() and (not self._is_shared or (item.rrn, item.original_rrn) in seen)

    async def send_until_answered(
        self, link: Link, item: OutboxItem, should_continue: Callable[[], bool]
    ) -> Response | None:
        """Repeat an advice or reversal until the acquirer has processed it; None if stopped."""
        attempts = 0
        while should_continue():
            if not await link.wait_until_up(RETRY_S[-1]):
                continue
            async with self._send_slots[link.settings.name]:
                if not should_continue():  # both waits can be long
                    break
                request = policy.request_for(item, is_repeat=attempts > 0)
                response = await link.exchange(request, link.timeout_s)
            if response is not None and response.code not in link.settings.codes.repeat:
                return response
            await asyncio.sleep(RETRY_S[min(attempts, len(RETRY_S) - 1)])
            attempts += 1
        return None

    async def _acknowledge(self, link: Link, item: OutboxItem, response: Response) -> None:
        """Commit that the acquirer has answered an advice or reversal, and report a rejection."""
        link.counts["delivered"] += 1
        report_rejection(link, item, response)
        result = AcquirerResult(item.rrn, response.code)
        while self._is_serving():
            try:
                await self._engine.submit(
                    result_command(Type.ACKNOWLEDGE, item.payment_key, result)
                )
            except EngineError:
                await asyncio.sleep(RETRY_S[1])
            else:
                return


def report_rejection(link: Link, item: OutboxItem, response: Response) -> None:
    """Count and log the final response to an advice or reversal, if it is a rejection."""
    if policy.is_rejection(item, response, link.settings.codes):
        link.counts["rejected_advices"] += 1
        request = policy.request_for(item, is_repeat=False)
        link.log(f"rejected {request!r} with code {response.code}: reconcile its books")


def _needs_second_reversal(link: Link, item: OutboxItem) -> bool:
    """Whether the acquirer may forget this reversal, and then receive and approve its payment."""
    return policy.is_timeout_reversal(item) and not link.settings.remembers_reversals
