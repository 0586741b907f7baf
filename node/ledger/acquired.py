"""The ledger rules for payments that an acquirer decides (Q1 to Q4 and Q8 in docs/protocol.md).

A pending payment is an item in its terminal's outbox, and gets its record when it is resolved.
Totals, closes and the sales site therefore see only decided payments.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from node.ledger.admission import DECLINE_CODE, check_original_identity
from node.ledger.commands import (
    HELD_FORMAT,
    AcquirerResult,
    Command,
    Outcome,
    Receipt,
    Service,
    State,
    Type,
    is_same_request,
    result_command,
)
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
from node.ledger.tables import (
    Decision,
    LedgerStorage,
    OutboxItem,
    Record,
    Table,
    business_date_of,
    decode_record,
    find_pending,
)
from node.ledger.working_set import WorkingSet

OUTBOX_MAX: Final = 1000
"""The open messages of one terminal and acquirer beyond which only reversals are accepted."""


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
        if not is_same_request(held.command.fingerprint, command.fingerprint):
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
    items = [item for item in outbox if item.command.acquirer == command.acquirer]
    if len(items) < OUTBOX_MAX:
        return None
    cause = "too many of this terminal's messages await the acquirer"
    if held := sum(bool(item.held_code) for item in items):
        cause += f", which has rejected {held} that the centre's operator must resend or dismiss"
    return declined(NOT_OFFERED, unavailable_reason(command.service, cause))


def apply_result(ledger: WorkingSet, command: Command) -> Receipt:
    """Apply a command of the `RESULT_TYPES`. Only the first one for a message has an effect (Q2).

    A RESOLVE returns the payment's receipt, if there is one. Any other receipt is INTERNAL, and has
    code 00 if the command had an effect.
    """
    key, result, item = command.original_key, command.result, _find_item(ledger, command)
    has_effect = False
    if command.type == Type.RESOLVE:
        if item is not None and result is not None:
            _remove(ledger, item)
            return _resolve(ledger, item, result)
        if (record := ledger.records.get(key)) is not None:
            return replace(record.receipt, replayed=True)
    elif command.type == Type.REVERSE_AGAIN:
        has_effect = _reverse_again(ledger, msgspec.json.decode(command.memo, type=OutboxItem))
    elif item is not None and result is not None:
        has_effect = _update_message(ledger, command, item, result)
    outcome, code = int(Outcome.INTERNAL), APPROVED if has_effect else ""
    return Receipt(
        key=command.key,
        fingerprint=b"",
        outcome=outcome,
        response_code=code,
        rrn="",
        approval_code="",
        state=0,
        balance_minor=None,
        settled_at_ms=ledger.stamp_ms,
        index=ledger.index,
        reason="",
    )


def _find_item(ledger: WorkingSet, command: Command) -> OutboxItem | None:
    """Return the pending payment that a RESOLVE names, or the message of another command."""
    if command.result is None:
        return None
    # The reference number differs if a forced failover discarded the item that was answered.
    named = (command.result.rrn, command.original_key, command.stan, command.type == Type.RESOLVE)
    for item in ledger.outbox(command.original_key):
        if (item.rrn, item.payment_key, item.version, not item.original_rrn) == named:
            return item
    return None


def _update_message(
    ledger: WorkingSet, command: Command, item: OutboxItem, result: AcquirerResult
) -> bool:
    """Acknowledge, hold, resend or dismiss a message, and return whether that applied (Q8)."""
    if command.type == Type.ACKNOWLEDGE:
        _remove(ledger, item)
        return True
    if (command.type == Type.HOLD) == bool(item.held_code):
        return False
    if command.type == Type.HOLD:
        _hold(ledger, item, result.code)
        return True
    ledger.put_decision(Decision(command.type, ledger.stamp_ms, command.memo, result.reason, item))
    if command.type == Type.DISMISS:
        _remove(ledger, item)
    else:
        _substitute(
            ledger, item, replace(item, held_code="", held_at_ms=0, version=item.version + 1)
        )
    return True


def _hold(ledger: WorkingSet, item: OutboxItem, code: str) -> None:
    """Keep a rejected message in its place, where it stops the later ones of its payment."""
    _substitute(ledger, item, replace(item, held_code=code, held_at_ms=ledger.stamp_ms))


def reverse_again_command(reversal: OutboxItem) -> Command:
    """Build the command that queues the reversal of a payment whose approval came late (Q6)."""
    result, memo = AcquirerResult(reversal.rrn, APPROVED), msgspec.json.encode(reversal).decode()
    return result_command(Type.REVERSE_AGAIN, reversal.payment_key, result, memo=memo)


def _reverse_again(ledger: WorkingSet, reversal: OutboxItem) -> bool:
    """Queue the reversal of a late approval, unless its payment is pending or a sale (Q6)."""
    key = reversal.payment_key
    outbox, record = ledger.outbox(key), ledger.records.get(key)
    if record and (record.receipt.rrn, record.receipt.outcome) == (reversal.rrn, Outcome.APPROVED):
        return False
    if record is None and business_date_of(key) < ledger.horizon_date:
        return False  # it may be an archived sale
    queued = next((item for item in outbox if item.rrn == reversal.rrn), None)
    if queued is None:
        # Its version must differ from that of any response to the first reversal.
        ledger.put_outbox(key, [*outbox, replace(reversal, was_approved=True, version=1)])
    elif queued.original_rrn:
        _substitute(ledger, queued, replace(queued, was_approved=True, version=queued.version + 1))
    return queued is None or bool(queued.original_rrn)


def _substitute(ledger: WorkingSet, item: OutboxItem, changed: OutboxItem) -> None:
    """Put a changed message in the place of `item`."""
    key = item.payment_key
    ledger.put_outbox(key, [changed if each is item else each for each in ledger.outbox(key)])


def _remove(ledger: WorkingSet, item: OutboxItem) -> None:
    """Take a message out of its outbox."""
    key = item.payment_key
    ledger.put_outbox(key, [each for each in ledger.outbox(key) if each is not item])


def _resolve(ledger: WorkingSet, item: OutboxItem, result: AcquirerResult) -> Receipt:
    """Store a pending payment's result, and queue a reversal of any charge without a sale (Q4)."""
    command, was_approved = item.command, result.code == APPROVED or bool(result.approval_code)
    if (record := ledger.records.get(command.key)) is not None:
        # A node whose settings lack this acquirer has decided a retry by itself.
        _queue_reversal(ledger, item, was_approved=was_approved)
        return replace(record.receipt, replayed=True)
    if result.code == APPROVED:
        verdict = RULES[command.service, command.type](ledger, command)
    else:
        verdict = declined(result.code, result.reason)
    if verdict.code != APPROVED and (result.needs_reversal or result.code == APPROVED):
        _queue_reversal(ledger, item, was_approved=was_approved)
    receipt = store_verdict(ledger, command, verdict, item.rrn, result.approval_code)
    if verdict.code == APPROVED and ledger.log_format >= HELD_FORMAT:
        ledger.put_record(replace(ledger.records[command.key], sent_at_ms=item.stamp_ms))
    return receipt


def lacks_payment_times(storage: LedgerStorage) -> bool:
    """Whether acquirers have approved payments, and the ledger has the `sent_at_ms` of none."""
    if not any(storage.scan(Table.OUTBOX)):  # no acquirer was ever asked
        return False
    has_approval = False
    for _, row in storage.scan(Table.RECORD):
        record = decode_record(row)
        if record.sent_at_ms:
            return False
        if record.acquirer and record.receipt.outcome == Outcome.APPROVED:
            has_approval = True
    return has_approval


def reversal_of(item: OutboxItem, stamp_ms: int, *, was_approved: bool = False) -> OutboxItem:
    """Build the centre's own reversal of a pending payment. It keeps the payment's RRN."""
    command = replace(item.command, type=int(Type.REVERSAL), original_key=item.command.key)
    return OutboxItem(item.rrn, stamp_ms, command, item.rrn, item.stamp_ms, was_approved)


def _queue_reversal(ledger: WorkingSet, item: OutboxItem, *, was_approved: bool) -> None:
    """Queue the reversal of a payment that was pending."""
    key, reversal = item.command.key, reversal_of(item, ledger.stamp_ms, was_approved=was_approved)
    if ledger.log_format < HELD_FORMAT:
        reversal = replace(reversal, original_stamp_ms=0, was_approved=False)
    ledger.put_outbox(key, [*ledger.outbox(key), reversal])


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
    rrn = original.receipt.rrn
    if verdict.code == APPROVED and verdict.amount_minor:
        message = replace(
            command,
            amount_minor=verdict.amount_minor,
            brand=original.brand,
            card_token=original.card_token,
            dcc=verdict.dcc,
            memo="",
        )
        item = OutboxItem(ledger.rrn, ledger.stamp_ms, message, rrn, original.sent_at_ms)
        ledger.put_outbox(key, [*ledger.outbox(key), item])
    elif (
        ledger.log_format >= HELD_FORMAT
        and ledger.records[key].state == State.EXPIRED
        # It has expired just now, or is being reversed and may have expired in an earlier format.
        and (original.state != State.EXPIRED or verdict.code == APPROVED)
    ):
        _release_expired(ledger, command, original)
    return command, verdict


def _release_expired(ledger: WorkingSet, follow_up: Command, authorisation: Record) -> None:
    """Queue the centre's own reversal of an expired authorisation, unless it is queued already."""
    key, rrn = follow_up.original_key, authorisation.receipt.rrn
    if any(item.rrn == rrn for item in ledger.outbox(key)):
        return
    terminal, business_date, stan, _ = key.split(".")
    message = replace(
        follow_up,
        key=key,
        fingerprint=authorisation.receipt.fingerprint,
        terminal=terminal,
        brand=authorisation.brand,
        type=int(Type.REVERSAL),
        amount_minor=authorisation.amount_minor,
        business_date=int(business_date),
        stan=int(stan),
        card_token=authorisation.card_token,
        dcc=authorisation.dcc,
        memo="",
    )
    item = OutboxItem(rrn, ledger.stamp_ms, message, rrn, authorisation.sent_at_ms)
    ledger.put_outbox(key, [*ledger.outbox(key), item])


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
