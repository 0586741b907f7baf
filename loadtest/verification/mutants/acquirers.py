"""Mutants that break the rules for payments that an acquirer decides."""

import asyncio
from collections.abc import Iterator
from typing import Final

from loadtest.verification.mutants.mutant import Mutant, Patch, mutant
from node.acquirers import policy, sender
from node.acquirers.authoriser import Authoriser
from node.acquirers.front import AcquirerFront
from node.acquirers.link import Link
from node.command_queue import Answer
from node.embedded.batcher import Batcher
from node.engine import InquiryResult
from node.ledger import acquired
from node.ledger.commands import Command
from node.ledger.tables import Outbox, OutboxItem
from node.ledger.working_set import WorkingSet
from node.replication.interface import Placed

_on_placed: Final = Batcher.on_placed


@mutant("Q1", "on_placed", Batcher, acquirers=True)
def sent_before_commit(batcher: Batcher, placed: Placed) -> None:
    """Mutant: a payment is sent to its acquirer as soon as the leader has appended it."""
    _on_placed(batcher, placed)
    serial = placed.index + batcher._reference_offset()
    for position, each in enumerate(batcher._placed[placed.index].pending):
        if each.command.acquirer and each.command.result is None:
            item = OutboxItem(f"{serial:09X}{position:03X}", batcher.stamps.last_ms, each.command)
            each.resolve(item.pending_receipt())


@mutant("Q3", "inquire", AcquirerFront, acquirers=True)
async def inquiry_ignores_pending(front: AcquirerFront, key: str) -> InquiryResult:
    """Mutant: an inquiry reports a pending payment as missing."""
    return await front._engine.inquire(key)


@mutant("Q3", "_submit_after", AcquirerFront, acquirers=True)
async def void_overtakes_pending(
    front: AcquirerFront, decided: asyncio.Future[Answer], command: Command
) -> Answer:
    """Mutant: a void is evaluated while its sale is still out at the acquirer."""
    decided.cancel()
    return await front._submit_to_engine(command)


@mutant("Q4", "_queue_reversal", acquired, acquirers=True)
def given_up_without_reversal(ledger: WorkingSet, item: OutboxItem, *, was_approved: bool) -> None:
    """Mutant: giving up a payment stores its decline, but queues no reversal."""


@mutant("Q4", "next_items", policy, acquirers=True)
def advices_out_of_order(outbox: Outbox) -> Iterator[OutboxItem]:
    """Mutant: the queued messages of one payment are all sent at once."""
    return iter(outbox)


@mutant("Q5", "on_serving", AcquirerFront, acquirers=True)
def no_sweep_after_takeover(front: AcquirerFront) -> None:
    """Mutant: a new leader does not read the outboxes that its predecessor left."""


@mutant("Q5", "may_repeat", policy, acquirers=True)
def orphan_always_repeated(item: OutboxItem, detects_duplicates: bool, now_ms: int) -> bool:
    """Mutant: a new leader repeats a payment to an acquirer that does not detect duplicates."""
    return True


@mutant("Q6", "_reverse_unless_sold", Authoriser, acquirers=True)
async def late_approval_ignored(authoriser: Authoriser, item: OutboxItem) -> None:
    """Mutant: an approval that arrives after its payment was given up is not reversed again."""


@mutant("Q6", "_needs_second_reversal", sender, acquirers=True)
def no_second_reversal(link: Link, item: OutboxItem) -> bool:
    """Mutant: an acquirer that forgets early reversals gets no second one after the delay."""
    return False


early_reversal_trusted: Final = Mutant(
    "early-reversal-trusted",
    "Q6",
    "nodes assume that every acquirer remembers an early reversal, and never reverse again",
    [*late_approval_ignored.changes, *no_second_reversal.changes],
    acquirers=True,
)

breaker_stays_open: Final = Mutant(
    "breaker-stays-open",
    "Q7",
    "an open circuit breaker lets no trial payment through",
    [Patch(policy, "BREAKER_COOLDOWN_S", float("inf"))],
    acquirers=True,
)


@mutant("Q8", "_hold", acquired, acquirers=True)
def rejected_message_dropped(ledger: WorkingSet, item: OutboxItem, code: str) -> None:
    """Mutant: a message that the acquirer rejects leaves the ledger instead of being held."""
    acquired._remove(ledger, item)
