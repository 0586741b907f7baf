"""The ledger rules for payments that an acquirer decides (Q1 to Q4 in docs/protocol.md).

A pending payment is an item in its terminal's outbox, and gets its record when it is resolved.
Totals, closes and the sales site therefore see only decided payments.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from node.ledger.admission import DECLINE_CODE, check_original_identity
from node.ledger.commands import AcquirerResult, Command, Outcome, Receipt, Service, Type
from node.ledger.rules import (
    RULES,
    Rule,
    Verdict,
    declined,
    key_reused_receipt,
    predict_decline,
    store_verdict,
)
from node.ledger.services import (
    ACQUIRED_SERVICES,
    ACQUIRED_TYPES,
    APPROVED,
    NO_ACTION,
    NOT_OFFERED,
    NOT_PERMITTED,
    WORDINGS,
)
from node.ledger.tables import OutboxItem, Record, WorkingSet, find_pending

OUTBOX_MAX: Final = 1000
"""The unanswered messages of one terminal and acquirer beyond which only reversals are accepted."""


def unavailable_reason(service: int, cause: str) -> str:
    """Word a decline with code 91: its cause, then the merchant's fallback in both languages."""
    wording = WORDINGS[Service(service)]
    return (
        f"{cause}: {wording.fallback}. "
        f"{wording.name_ja}は現在お取り扱いできません。{wording.fallback_ja}。"
    )


def hold_payment(ledger: WorkingSet, command: Command) -> Receipt:
    """Make a payment pending at its acquirer, or decline it if it must not be sent (Q1)."""
    outbox = ledger.outbox(command.key)
    if (held := find_pending(outbox, command.key)) is not None:
        if held.command.fingerprint != command.fingerprint:
            return key_reused_receipt(ledger, command)
        return held.pending_receipt(ledger.index, replayed=True)
    if (verdict := _reason_not_to_send(ledger, command)) is not None:
        return store_verdict(ledger, command, verdict, ledger.rrn, "")
    item = OutboxItem(ledger.rrn, ledger.stamp_ms, replace(command, memo=""))
    ledger.put_outbox(command.key, [*outbox, item])
    return item.pending_receipt(ledger.index)


def _reason_not_to_send(ledger: WorkingSet, command: Command) -> Verdict | None:
    """Return the decline of a payment that the ledger or the link cannot take, or else None."""
    if command.service not in ACQUIRED_SERVICES or command.type not in ACQUIRED_TYPES:
        return declined(NOT_PERMITTED, "an acquirer cannot decide this transaction type")
    if (verdict := predict_decline(ledger, command)) is not None:
        return verdict
    if command.result is not None:
        return declined(NOT_OFFERED, command.result.reason)
    return _decline_if_outbox_full(ledger, command.key, command)


def _decline_if_outbox_full(
    ledger: WorkingSet, payment_key: str, command: Command
) -> Verdict | None:
    """Return a decline if too many of this terminal's messages await the command's acquirer."""
    outbox = ledger.outbox(payment_key)
    if len(outbox) < OUTBOX_MAX:
        return None
    if sum(item.command.acquirer == command.acquirer for item in outbox) < OUTBOX_MAX:
        return None
    cause = "too many of this terminal's messages await the acquirer"
    return declined(NOT_OFFERED, unavailable_reason(command.service, cause))


def apply_result(ledger: WorkingSet, command: Command) -> Receipt:
    """Apply a RESOLVE or an ACKNOWLEDGE. Only the first one for a message has an effect (Q2).

    A RESOLVE returns the payment's receipt, if there is one.
    """
    key, result = command.original_key, command.result
    resolves = command.type == Type.RESOLVE
    for item in ledger.outbox(key):
        # The reference number differs if a forced failover discarded the item that was answered.
        is_answered = result is not None and (item.rrn, item.payment_key) == (result.rrn, key)
        if result is not None and is_answered and resolves != bool(item.original_rrn):
            _remove(ledger, item)
            if resolves:
                return _resolve(ledger, item, result)
            break
    if resolves and (record := ledger.records.get(key)) is not None:
        return replace(record.receipt, replayed=True)
    outcome = int(Outcome.INTERNAL)
    return Receipt(
        command.key, b"", outcome, "", "", "", 0, None, ledger.stamp_ms, ledger.index, ""
    )


def _remove(ledger: WorkingSet, item: OutboxItem) -> None:
    """Take an answered message out of its outbox."""
    key = item.payment_key
    ledger.put_outbox(key, [each for each in ledger.outbox(key) if each is not item])


def _resolve(ledger: WorkingSet, item: OutboxItem, result: AcquirerResult) -> Receipt:
    """Store a pending payment's result, and queue a reversal of any charge without a sale (Q4)."""
    command = item.command
    if (record := ledger.records.get(command.key)) is not None:
        # A node whose settings lack this acquirer has decided a retry by itself.
        _queue_reversal(ledger, item)
        return replace(record.receipt, replayed=True)
    if result.code == APPROVED:
        verdict = RULES[command.service, command.type](ledger, command)
    else:
        verdict = declined(result.code, result.reason)
    if verdict.code != APPROVED and (result.needs_reversal or result.code == APPROVED):
        _queue_reversal(ledger, item)
    return store_verdict(ledger, command, verdict, item.rrn, result.approval_code)


def reversal_of(item: OutboxItem, stamp_ms: int) -> OutboxItem:
    """Build the centre's own reversal of a pending payment. It keeps the payment's RRN."""
    command = replace(item.command, type=int(Type.REVERSAL), original_key=item.command.key)
    return OutboxItem(item.rrn, stamp_ms, command, item.rrn)


def _queue_reversal(ledger: WorkingSet, item: OutboxItem) -> None:
    """Queue the reversal of a payment that was pending."""
    key = item.command.key
    ledger.put_outbox(key, [*ledger.outbox(key), reversal_of(item, ledger.stamp_ms)])


def involves_acquirer(ledger: WorkingSet, command: Command) -> bool:
    """Whether a follow-up changes a payment that an acquirer has decided, or is deciding."""
    key = command.original_key
    if (original := ledger.records.get(key)) is not None:
        return bool(original.acquirer) and command.service in ACQUIRED_SERVICES
    return command.type == Type.REVERSAL and find_pending(ledger.outbox(key), key) is not None


def apply_follow_up(ledger: WorkingSet, command: Command, rule: Rule) -> tuple[Command, Verdict]:
    """Apply a follow-up for which `involves_acquirer` holds, and queue any message for it.

    Returns the command with its original's acquirer, and the verdict.
    """
    key = command.original_key
    if key not in ledger.records and (refused := _give_up_for_reversal(ledger, command)):
        return command, refused
    original = ledger.records[key]
    command = replace(command, acquirer=original.acquirer)
    if command.type != Type.REVERSAL and (full := _decline_if_outbox_full(ledger, key, command)):
        return command, full
    verdict = rule(ledger, command)
    if verdict.code == APPROVED and verdict.amount_minor:
        message = replace(
            command,
            amount_minor=verdict.amount_minor,
            brand=original.brand,
            card_token=original.card_token,
            dcc=verdict.dcc,
            memo="",
        )
        item = OutboxItem(ledger.rrn, ledger.stamp_ms, message, original.receipt.rrn)
        ledger.put_outbox(key, [*ledger.outbox(key), item])
    return command, verdict


def _give_up_for_reversal(ledger: WorkingSet, reversal: Command) -> Verdict | None:
    """Give up the pending payment that a terminal reverses (Q3), or decline an invalid reversal."""
    item = find_pending(ledger.outbox(reversal.original_key), reversal.original_key)
    assert item is not None, "`involves_acquirer` has found it"
    payment = item.command
    original = Record(
        item.pending_receipt(),
        payment.merchant,
        payment.service,
        payment.type,
        state=0,
        amount_minor=payment.amount_minor,
        card_token=payment.card_token,
        dcc=payment.dcc,
    )
    if (refused := check_original_identity(reversal, original, ledger.log_format)) is not None:
        return declined(DECLINE_CODE[refused.kind], refused.message)
    _remove(ledger, item)
    reason = "reversed before the acquirer responded"
    _resolve(ledger, item, AcquirerResult(item.rrn, NO_ACTION, "", reason, needs_reversal=True))
    return None
