"""Store-and-forward: reads the ledger's outboxes and starts the work that they hold (Q4, Q5)."""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from coordinator.runtime.clocks import wait_for_event
from node.acquirers import policy
from node.acquirers.link import Link
from node.acquirers.sender import Delivery, Sender
from node.acquirers.tasks import Tasks
from node.engine import Engine, EngineError
from node.ledger.tables import Outbox, OutboxItem, Table, decode_outbox, terminal_of

SWEEP_S: Final = 60.0
"""How often a leader looks through all outboxes, in addition to when it starts serving."""

SHARED_SWEEP_S: Final = 1.0
"""The same where all nodes write, and none learns of another's failure."""

READ_RETRY_S: Final = 0.1
ADOPTION_DELAY_S: Final = 0.2

READ_TERMINALS: Final = 256
DELIVERIES_MAX: Final = 1000
"""The messages per link whose content is kept in memory. The others are read at their turn."""

_log = logging.getLogger(__name__)

_Work = tuple[str, bool]
"""A payment's key, and whether its messages are meant instead of the pending payment itself."""


class Backlog(NamedTuple):
    """The advices and reversals that await one acquirer, and the Unix time of the oldest.

    `held` counts those that await an operator instead. The messages behind them are in neither.
    """

    messages: int = 0
    oldest_ms: int = 0
    held: int = 0

    def add(self, other: Backlog) -> Backlog:
        """Return the sum of two backlogs."""
        oldest_ms = min(self.oldest_ms or other.oldest_ms, other.oldest_ms or self.oldest_ms)
        return Backlog(self.messages + other.messages, oldest_ms, self.held + other.held)


class Forwarder:
    """Hands advices and reversals to `senders`, and orphaned pending payments to `adopt`.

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
        self.senders = {
            name: Sender(
                engine, link, is_serving=is_serving, read_item=self._read_item, on_change=self.mark
            )
            for name, link in links.items()
        }
        # By terminal, then by RRN and version.
        self._deliveries: dict[str, dict[tuple[str, int], tuple[Sender, Delivery]]] = {}
        self._held_since: dict[str, dict[tuple[str, int], float]] = {}
        self._first_seen: dict[str, dict[tuple[str, str], float]] = {}
        self._backlogs: dict[str, dict[str, Backlog]] = {}  # by terminal, then acquirer

    async def run(self) -> None:
        """Sweep and read the outboxes until cancelled."""
        self._tasks.start(self._sweep_periodically())
        for sender in self.senders.values():
            self._tasks.start(sender.run())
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
            self._loop.call_later(ADOPTION_DELAY_S, self._mark_for_adoption, payment_key)

    def _mark_for_adoption(self, payment_key: str) -> None:
        """Schedule work on a payment, whether it is still pending or has queued a reversal."""
        self._retries.discard(payment_key)
        self.mark(payment_key)
        self._to_read[terminal_of(payment_key)].add((payment_key, False))

    def sweep_now(self) -> None:
        """Look through all outboxes, because this node has started serving."""
        # An operator may have dismissed any message that this node remembers.
        while self._deliveries:
            for sender, delivery in self._deliveries.popitem()[1].values():
                sender.stop(delivery)
        self._sweep_due.set()

    def sum_backlogs(self) -> dict[str, Backlog]:
        """Return each acquirer's backlog as last read. Empty unless this node is serving."""
        sums: defaultdict[str, Backlog] = defaultdict(Backlog)
        if self._is_serving():
            for backlogs in self._backlogs.values():
                for name, backlog in backlogs.items():
                    sums[name] = sums[name].add(backlog)
        return sums

    def dismissal_wait_ms(self, item: OutboxItem) -> int:
        """Return how much longer the payment of a held reversal may be on its way, or 0 (Q8).

        The wait starts when this node first sees the message held, so no wall clock affects it.
        """
        link = self._links.get(item.command.acquirer)
        if link is None or not policy.may_precede_payment(item, link.settings.remembers_reversals):
            return 0
        now = self._loop.time()
        held_since = self._held_since.get(terminal_of(item.payment_key), {})
        held_s = now - held_since.get((item.rrn, item.version), now)
        return max(0, math.ceil(link.settings.reverse_again_ms - 1000 * held_s))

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
            # Only here, because a read that began before a delivery's commit would start it again.
            deliveries = self._deliveries.get(terminal, {})
            for identity in [key for key, (_, each) in deliveries.items() if each.is_over]:
                del deliveries[identity]
        try:
            rows = await self._engine.read_rows(Table.OUTBOX, list(marked))
        except EngineError:
            for terminal, own in marked.items():
                self._to_read.setdefault(terminal, set()).update(own)
            await asyncio.sleep(READ_RETRY_S)
            return
        for terminal, own in marked.items():
            try:
                outbox = decode_outbox(rows[terminal]) if terminal in rows else []
            except msgspec.MsgspecError:  # the audit reports it; other terminals must not wait
                _log.error("the outbox of terminal %s cannot be read", terminal)
                continue
            self._record_backlog(terminal, outbox)
            self._record_held(terminal, outbox)
            self._stop_obsolete_deliveries(terminal, outbox)
            for item in self._items_due(terminal, outbox, own):
                self._start(terminal, item)

    def _record_backlog(self, terminal: str, outbox: Outbox) -> None:
        """Remember how many of a terminal's advices and reversals await each acquirer.

        A pending payment counts too if this node has no link for it, so that it raises an alarm.
        """
        held = {item.payment_rrn for item in outbox if item.held_code}
        backlogs: defaultdict[str, Backlog] = defaultdict(Backlog)
        for item in outbox:
            name = item.command.acquirer
            if item.held_code:
                backlogs[name] = backlogs[name].add(Backlog(held=1))
            elif item.payment_rrn not in held and (item.original_rrn or name not in self._links):
                backlogs[name] = backlogs[name].add(Backlog(1, item.stamp_ms))
        self._backlogs[terminal] = backlogs
        if not backlogs:
            del self._backlogs[terminal]

    def _record_held(self, terminal: str, outbox: Outbox) -> None:
        """Remember since when this node has seen each of a terminal's held messages."""
        before = self._held_since.pop(terminal, {})
        if held := [(item.rrn, item.version) for item in outbox if item.held_code]:
            now = self._loop.time()
            self._held_since[terminal] = {each: before.get(each, now) for each in held}

    def _stop_obsolete_deliveries(self, terminal: str, outbox: Outbox) -> None:
        """Stop repeating the messages that have left an outbox, or that are held or changed."""
        deliveries = self._deliveries.get(terminal, {})
        queued = {(item.rrn, item.version) for item in outbox if not item.held_code}
        for identity in [each for each in deliveries if each not in queued]:
            sender, delivery = deliveries.pop(identity)
            sender.stop(delivery)
        if not deliveries:
            self._deliveries.pop(terminal, None)

    def _items_due(self, terminal: str, outbox: Outbox, own: set[_Work]) -> list[OutboxItem]:
        """Return the items of an outbox that this node should work on now."""
        items = [item for item in policy.next_items(outbox) if not item.held_code]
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
        sender, identity = self.senders.get(item.command.acquirer), (item.rrn, item.version)
        if not item.original_rrn:
            self._adopt(item)
        elif sender is not None and identity not in self._deliveries.get(terminal, ()):
            delivery = Delivery.of(terminal, item, keeps_item=sender.deliveries < DELIVERIES_MAX)
            self._deliveries.setdefault(terminal, {})[identity] = sender, delivery
            sender.start(delivery)

    async def _read_item(self, delivery: Delivery) -> OutboxItem | None:
        """Read a delivery's message, or return None if it is not queued. Raises `EngineError`."""
        rows = await self._engine.read_rows(Table.OUTBOX, (delivery.terminal,))
        if rows:
            for item in decode_outbox(rows[delivery.terminal]):
                if (item.rrn, item.version, item.held_code) == (delivery.rrn, delivery.version, ""):
                    return item
        return None
