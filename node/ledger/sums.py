"""Recomputes totals and balances from records, for the audits and for deleting records.

`retention` stores these sums, so a change to what they count needs a new log format.
"""

from typing import Final

import msgspec

from node.ledger.admission import charges_nothing
from node.ledger.commands import Outcome, Service, ServiceTotal, State, Type
from node.ledger.forward import Period
from node.ledger.services import BEGINS, STORED_VALUE
from node.ledger.tables import Record, account_key, claim_key, terminal_of

PROBLEMS_MAX: Final = 100
"""Limits the memory used to report on a badly corrupted ledger."""

_UNDOES: Final = frozenset({Type.VOID, Type.CANCEL, Type.REVERSAL, Type.ADVICE})
_UNDONE: Final = frozenset({State.VOIDED, State.REVERSED, State.NOT_DONE})
ADDS: Final = frozenset({Type.TOP_UP, Type.EARN})


class FollowUpSums(msgspec.Struct, array_like=True):
    """The sums of the approved captures, refunds and cancellations of one transaction."""

    captured_minor: int = 0
    refunded_minor: int = 0
    undone: int = 0
    reversed: bool = False


class AuditSums(msgspec.Struct):
    """Totals and balances recomputed from the records, and the problems found.

    `sums` is keyed by terminal, service and close number.
    """

    sums: dict[Period, ServiceTotal] = msgspec.field(default_factory=dict)
    acts: dict[str, FollowUpSums] = msgspec.field(default_factory=dict)
    live_minor: dict[int, int] = msgspec.field(default_factory=dict)
    balances: dict[str, int] = msgspec.field(default_factory=dict)
    coupons: dict[str, str] = msgspec.field(default_factory=dict)
    claims: dict[str, str] = msgspec.field(default_factory=dict)
    closes: dict[str, tuple[ServiceTotal, ...]] = msgspec.field(default_factory=dict)
    problems: list[str] = msgspec.field(default_factory=list)

    def add_problem(self, problem: str) -> None:
        """Record an inconsistency that the audit found, up to `PROBLEMS_MAX` of them."""
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(problem)

    def report_missing_originals(self) -> None:
        """Report follow-ups that moved money of a payment which `check_record` has not seen."""
        for key, acts in self.acts.items():
            if acts.captured_minor or acts.refunded_minor or acts.undone:
                self.add_problem(f"{key}: acted on, but not in the ledger")


def period_of(record: Record) -> Period:
    """Return the period in whose totals a record is. An advice is booked where its original was."""
    key = record.original_key if record.type == Type.ADVICE else record.receipt.key
    return terminal_of(key), record.service, record.close_number


def accumulate_record(books: AuditSums, key: str, record: Record) -> None:
    """Add one ledger record to the audit's running sums."""
    if record.receipt.key != key:
        books.add_problem(f"{key}: holds the receipt of {record.receipt.key}")
    if record.receipt.outcome != Outcome.APPROVED:
        if record.close_number or record.captured_minor:
            books.add_problem(f"{key}: not approved, but included in totals")
        return
    if record.type == Type.CLOSE:
        books.closes[key] = tuple(total for total in record.receipt.totals if total.count)
        return
    if record.close_number:
        _add_to_period_total(books, period_of(record), record)
    if record.type == Type.EARN:
        if record.original_key and record.state == State.CAPTURED:
            receipt = claim_key(record.merchant, record.original_key)
            if books.claims.setdefault(receipt, key) != key:
                books.add_problem(
                    f"claim {receipt}: awarded by {books.claims[receipt]} and by {key}"
                )
    elif record.original_key:
        acts = books.acts.setdefault(record.original_key, FollowUpSums())
        acts.reversed |= record.type == Type.REVERSAL
        if record.type == Type.CAPTURE:
            acts.captured_minor += record.amount_minor
        elif record.type == Type.REFUND:
            acts.refunded_minor += record.amount_minor
        elif record.amount_minor:  # else it had nothing to undo
            acts.undone += 1


def _add_to_period_total(books: AuditSums, place: Period, record: Record) -> None:
    """Add a record's amount to the total of its terminal, service and close number."""
    total = books.sums.get(place, ServiceTotal(record.service))
    refunds = record.type == Type.REFUND
    voids = record.type in _UNDOES
    amount = record.amount_minor
    books.sums[place] = ServiceTotal(
        record.service,
        total.count + 1,
        total.captured_minor + (0 if refunds or voids else amount),
        total.voided_minor + (amount if voids else 0),
        total.refunded_minor + (amount if refunds else 0),
    )


def check_record(books: AuditSums, key: str, record: Record) -> None:
    """Audit a payment record against the sums of its captures, refunds and cancellations.

    Those sums are then dropped from the audit.
    """
    acts = books.acts.pop(key, FollowUpSums())
    if record.type not in BEGINS or record.receipt.outcome != Outcome.APPROVED:
        if acts.captured_minor or acts.refunded_minor or acts.undone > (not record.type):
            books.add_problem(f"{key}: acted on, though it never took effect")
        return
    authorised = record.type == Type.AUTHORISE
    captured = acts.captured_minor if authorised else record.amount_minor
    if record.captured_minor != captured or captured > record.amount_minor:
        books.add_problem(f"{key}: {record.captured_minor} captured, its records sum to {captured}")
    if record.refunded_minor != acts.refunded_minor or acts.refunded_minor > captured:
        books.add_problem(
            f"{key}: {record.refunded_minor} refunded, its records sum to {acts.refunded_minor}"
        )
    if acts.undone != (record.state in _UNDONE):
        books.add_problem(f"{key}: {State(record.state).name}, but undone {acts.undone} times")
    if acts.reversed and not charges_nothing(record):
        books.add_problem(f"{key}: reversed, and yet {State(record.state).name}")
    left = 0 if record.state in _UNDONE else record.captured_minor - record.refunded_minor
    service = record.service
    books.live_minor[service] = books.live_minor.get(service, 0) + left
    if service in STORED_VALUE:
        account = account_key(service, record.card_token)
        sign = 1 if record.type in ADDS else -1
        books.balances[account] = books.balances.get(account, 0) + sign * left
    elif service == Service.COUPON and record.state == State.CAPTURED:
        account = account_key(service, record.card_token)
        if account in books.coupons:
            books.add_problem(
                f"coupon {account}: redeemed by {books.coupons[account]} and by {key}"
            )
        books.coupons[account] = key


def net_minor(total: ServiceTotal) -> int:
    """Return the captured amount minus the voided and refunded amounts."""
    return total.captured_minor - total.voided_minor - total.refunded_minor
