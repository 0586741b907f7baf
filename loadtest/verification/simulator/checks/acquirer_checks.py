"""End-of-run checks with acquirers: the outboxes drain, and books, ledgers and terminals agree.

docs/acquirers.md admits two causes of a difference, which only reconciliation finds: a forced
failover, and a late charge by an acquirer that forgets reversals. An excuse covers one payment, and
only the differences that its cause explains. Each use is counted as an event.

- A forced failover discarded the entry that made the payment pending. That excuses a charge without
  a sale, even if it was refunded.
- It discarded the entry of an advice or reversal that was sent. That excuses a sale without a
  charge, or different amounts. For the reversal of a late approval, it excuses that charge.
- The acquirer charged the payment after two reversals, `reverse_again_ms` apart, and no running
  process has received the approval. That excuses a charge after its reversal.
"""

from dataclasses import replace
from typing import Final

from loadtest.checkers import acquirer_books
from loadtest.checkers.acquirer_books import WITHOUT_SALE, Discrepancy, Kind
from loadtest.evidence.books import AcquirerBooks, to_entries
from loadtest.evidence.ledger import Evidence
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.acquirer import SimAcquirer
from loadtest.verification.simulator.hosts.acquirer_observer import PaymentTrace
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.plan import UNIX_AT_ZERO_MS
from loadtest.verification.simulator.world import World
from node.ledger.tables import find_open_outboxes

CHECKER: Final = "acquirer_books"

_FASTEST_CLOCK: Final = 1.25
"""A node with a drifting clock waits correspondingly less between its two reversals."""

_CHARGED_LATE: Final = WITHOUT_SALE | {Kind.DECLINED_BUT_CHARGED}
"""The books of an acquirer that forgets a reversal do not show that it came first."""

_AFTER_DISCARDED_PAYMENT: Final = WITHOUT_SALE | {Kind.AMOUNTS_DIFFER}
"""The ledger has nothing. The amounts differ if the acquirer has since refunded all of it."""

_AFTER_DISCARDED_FOLLOW_UP: Final = frozenset(
    {Kind.SALE_WITHOUT_CHARGE, Kind.APPROVED_BUT_NOT_CHARGED, Kind.AMOUNTS_DIFFER}
)
"""The ledger still has the payment, so it must reverse any charge that it does not book."""


def why_not_approving(world: World, since_ms: float) -> str:
    """Name an acquirer that has approved no payment after `since_ms`, or return "" (Q7)."""
    for name, acquirer in world.acquirers.items():
        approved_ms = (
            each.processed_at_ms for each in acquirer.books.entries if each.approval_code
        )
        if max(approved_ms, default=0) < UNIX_AT_ZERO_MS + since_ms:
            return f"{name} approved no payment"
    return ""


def why_not_drained(world: World) -> str:
    """Describe a message that an acquirer is holding or that is in an outbox, or return ""."""
    for name, acquirer in world.acquirers.items():
        if acquirer.messages_held:
            return f"{name} still holds {acquirer.messages_held} messages"
    if world.acquirers:
        for name, node in world.nodes.items():
            if node.running and (terminals := find_open_outboxes(node.running.store.copy_rows())):
                return f"{name} has not drained the outbox of {terminals[0]}"
    return ""


def why_reversal_is_due(world: World) -> str:
    """Name a late approval that a running node has read but not yet reversed, or return "" (Q6)."""
    for rrn, trace in world.acquirer_observer.payments.items():
        if trace.is_charged_after_reversal and _is_approval_known(trace):
            return f"the late approval of {rrn} was not reversed"
    return ""


def _check_obligations(world: World) -> None:
    """Raise `Violation` if a refused message has left the drained outboxes without effect (Q8)."""
    observer = world.acquirer_observer
    for rrn, code in observer.rejected.items():
        request = observer.messages[rrn]
        trace = observer.payments[request.original_rrn]
        if not any(map(observer.is_discarded, trace.causes)):
            raise Violation("Q8", f"{request!r} got code {code}, and has vanished from the ledger")


def check_books(world: World, evidence: Evidence) -> None:
    """Raise `Violation` if the acquirers' books differ from a ledger or the terminals' history."""
    _check_obligations(world)
    books = tuple(
        AcquirerBooks(
            name, each.settings.services, each.settings.brands, to_entries(each.books.entries)
        )
        for name, each in world.acquirers.items()
    )
    excused: dict[str, tuple[EventKind, Discrepancy]] = {}
    problems: list[str] = []
    for found in acquirer_books.find_discrepancies(replace(evidence, acquirers=books)):
        if (excuse := find_excuse(world, found)) is None:
            problems.append(str(found))
        else:
            excused.setdefault(found.rrn, (excuse, found))
    for excuse, found in excused.values():
        world.emit(excuse, found.acquirer, str(found))
    if problems:
        raise Violation(CHECKER, "; ".join(problems[:3]))


def find_excuse(world: World, found: Discrepancy) -> EventKind | None:
    """Return why the design admits a difference, or None if it does not."""
    observer = world.acquirer_observer
    trace = observer.payments.get(found.rrn)
    if trace is None:
        return None
    if observer.is_discarded(trace.pending.entry.hash):
        return EventKind.EXCUSED_DISCARDED if found.kind in _AFTER_DISCARDED_PAYMENT else None
    if found.kind in _AFTER_DISCARDED_FOLLOW_UP and any(map(observer.is_discarded, trace.causes)):
        return EventKind.EXCUSED_FOLLOW_UP
    if found.kind in _CHARGED_LATE and any(map(observer.is_discarded, trace.queued_again)):
        return EventKind.EXCUSED_FOLLOW_UP
    if found.kind not in _CHARGED_LATE or _is_approval_known(trace):
        return None
    if not _is_beyond_second_reversal(world.acquirers[found.acquirer], trace):
        return None
    return EventKind.EXCUSED_CRASHED if trace.approval_receivers else EventKind.EXCUSED_UNHEARD


def _is_approval_known(trace: PaymentTrace) -> bool:
    """Whether a process that is still running has read the payment's approval."""
    return any(process.alive for process in trace.approval_receivers)


def _is_beyond_second_reversal(acquirer: SimAcquirer, trace: PaymentTrace) -> bool:
    """Whether an acquirer that forgets reversals charged a payment after two, properly spaced."""
    if acquirer.books.remembers_reversals or not trace.is_charged_after_reversal:
        return False
    spacing_ms = trace.reversed_ms[-1] - min(trace.reversed_ms + trace.refused_ms)
    return spacing_ms >= acquirer.settings.reverse_again_ms / _FASTEST_CLOCK
