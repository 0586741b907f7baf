"""The business rules for each transaction type."""

from collections.abc import Callable
from datetime import datetime
from typing import Final

import msgspec

from kessai_wire.values import JST
from node.ledger.admission import (
    DECLINE_CODE,
    charges_nothing,
    check_follow_up,
    check_original_identity,
    wrong_state_refusal,
)
from node.ledger.commands import CardWrite, Command, Dcc, Outcome, Receipt, Service, State, Type
from node.ledger.receipts import check_receipt
from node.ledger.services import (
    ALLOWED,
    AMOUNT_MAX_MINOR,
    APPROVED,
    AUTHORISATION_LIFE_MS,
    KEEPS_ACCOUNT,
    KEY_REUSED,
    NO_ACTION,
    NO_FUNDS,
    NOT_PERMITTED,
    OVER_LIMIT,
    RECEIPT_LIFE,
    SUM_MAX_MINOR,
    TEST_DECLINES,
    TEST_ENDINGS,
    WRONG_TERMINAL,
)
from node.ledger.tables import Account, OpenTotal, Record, business_date_of, terminal_of
from node.ledger.validation import prorate_dcc
from node.ledger.working_set import WorkingSet


class Verdict(msgspec.Struct, frozen=True, gc=False):
    """The result of a payment rule: a command's effect, or the reason for declining it.

    `close_number` is 0 if no value moved. `code` is ISO 8583 field 39. A decline includes the
    balance if the service keeps one.
    """

    state: int
    amount_minor: int = 0
    captured_minor: int = 0
    close_number: int = 0
    balance_minor: int | None = None
    dcc: Dcc | None = None
    code: str = APPROVED
    reason: str = ""


def declined(code: str, reason: str, balance_minor: int | None = None) -> Verdict:
    """Build the verdict for a declined command."""
    return Verdict(_DECLINED, balance_minor=balance_minor, code=code, reason=reason)


def store_verdict(
    ledger: WorkingSet, command: Command, verdict: Verdict, rrn: str, approval_code: str
) -> Receipt:
    """Store the record of a command that a rule has decided, and return its receipt."""
    approved = verdict.code == APPROVED
    receipt = Receipt(
        command.key,
        command.fingerprint,
        _OUTCOME_APPROVED if approved else _OUTCOME_DECLINED,
        verdict.code,
        rrn,
        approval_code if approved else "",
        verdict.state,
        verdict.balance_minor,
        ledger.stamp_ms,
        ledger.index,
        verdict.reason,
    )
    record = Record(
        receipt,
        command.merchant,
        command.service,
        command.type,
        verdict.state,
        verdict.amount_minor,
        verdict.captured_minor,
        0,
        verdict.close_number,
        command.card_token,
        command.original_key,
        command.card_write if approved and command.type == _ADVICE else 0,
        # Format 1 stores the card amount that the terminal stated.
        command.dcc if approved and ledger.log_format == 1 else verdict.dcc,
        command.brand,
        command.acquirer,
    )
    ledger.put_record(record)
    return receipt


def key_reused_receipt(ledger: WorkingSet, command: Command) -> Receipt:
    """Decline the second of two different commands that were in flight with one key.

    It is not stored.
    """
    return Receipt(
        key=command.key,
        fingerprint=command.fingerprint,
        outcome=_OUTCOME_DECLINED,
        response_code=KEY_REUSED,
        rrn="",
        approval_code="",
        state=_DECLINED,
        balance_minor=None,
        settled_at_ms=ledger.stamp_ms,
        index=ledger.index,
        reason="the key was used before with other content",
    )


Rule = Callable[[WorkingSet, Command], Verdict]

# Plain integers: a look-up of an enum member costs more than the rule.
_AUTHORISED: Final = int(State.AUTHORISED)
_DECLINED: Final = int(State.DECLINED)
_CAPTURED: Final = int(State.CAPTURED)
_DONE: Final = int(State.DONE)
_ADVICE: Final = int(Type.ADVICE)
_OUTCOME_APPROVED: Final = int(Outcome.APPROVED)
_OUTCOME_DECLINED: Final = int(Outcome.DECLINED)
_COUPON: Final = int(Service.COUPON)

_SIGN: Final[dict[int, int]] = {Type.SALE: -1, Type.REDEEM: -1, Type.TOP_UP: 1, Type.EARN: 1}
"""What beginning a transaction does to the account it is of; undoing it does the opposite."""


def pay_in_one_step(ledger: WorkingSet, command: Command) -> Verdict:
    """Approve or decline a payment that needs no separate capture, and update the totals.

    It is a SALE, TOP_UP, REDEEM or valid EARN.
    """
    line = _open_total_or_decline(ledger, command)
    if isinstance(line, Verdict):
        return line
    amount = command.amount_minor
    captured = line.captured_minor + amount
    balance = None
    if command.service in KEEPS_ACCOUNT:
        moved = _update_account(ledger, command, _SIGN[command.type], amount, command.key)
        if isinstance(moved, Verdict):
            return moved
        balance = moved
    number = line.close_number
    ledger.book_open_total(
        command.terminal,
        command.merchant,
        OpenTotal(
            command.service,
            number,
            line.count + 1,
            captured,
            line.voided_minor,
            line.refunded_minor,
        ),
    )
    return Verdict(_CAPTURED, amount, amount, number, balance, command.dcc)


def _open_total_or_decline(ledger: WorkingSet, command: Command) -> OpenTotal | Verdict:
    """Return the total that a one-step payment would be added to, or the reason to decline it."""
    if command.card_token.endswith(TEST_ENDINGS):
        return _decline_test_token(command)
    if ledger.is_used_by_other_merchant(command.terminal, command.merchant):
        return FOREIGN_TERMINAL
    line = _open_total(ledger, command.terminal, command.service)
    return _FULL if line.captured_minor + command.amount_minor > SUM_MAX_MINOR else line


def predict_decline(ledger: WorkingSet, command: Command) -> Verdict | None:
    """Return the decline that a card SALE or AUTHORISE would get now, without changing anything."""
    check = _open_total_or_decline if command.type == Type.SALE else authorise
    found = check(ledger, command)
    return found if isinstance(found, Verdict) and found.code != APPROVED else None


def earn(ledger: WorkingSet, command: Command) -> Verdict:
    """EARN: award points with the purchase or later against its receipt, once per receipt."""
    if ledger.log_format < 3:
        return pay_in_one_step(ledger, command)
    receipt_key = command.original_key if ledger.log_format >= 4 else ""
    purchased = business_date_of(receipt_key) if receipt_key else command.business_date
    now = datetime.fromtimestamp(ledger.stamp_ms // 1000, JST)
    if purchased < int((now - RECEIPT_LIFE).strftime("%Y%m%d")):
        return declined(NOT_PERMITTED, f"points are given for {RECEIPT_LIFE.days} days")
    if purchased < ledger.horizon_date:  # its claim may have been deleted
        return declined(NOT_PERMITTED, "the receipt's business date is archived")
    if ledger.log_format >= 4 and (problem := check_receipt(ledger, command)):
        return declined(*problem)
    verdict = pay_in_one_step(ledger, command)
    if receipt_key and verdict.code == APPROVED:
        ledger.put_claim(command.merchant, receipt_key, command.key)
    return verdict


def authorise(ledger: WorkingSet, command: Command) -> Verdict:
    """AUTHORISE: place a hold for the amount, without changing any total."""
    if command.card_token.endswith(TEST_ENDINGS):
        return _decline_test_token(command)
    return Verdict(_AUTHORISED, command.amount_minor, dcc=command.dcc)


def inquire_balance(ledger: WorkingSet, command: Command) -> Verdict:
    """BALANCE: return the account's balance, which is 0 for a new account."""
    if command.card_token.endswith(TEST_ENDINGS):
        return _decline_test_token(command)
    account = ledger.account(command.service, command.card_token)
    return Verdict(_DONE, 0, balance_minor=account.balance_minor)


def capture(ledger: WorkingSet, command: Command) -> Verdict:
    """Capture an authorisation once, up to the authorised amount, and release the remainder."""
    original = _original_or_decline(ledger, command)
    if isinstance(original, Verdict):
        return original
    if _expire_if_due(ledger, original):
        return _EXPIRED
    amount = command.amount_minor
    if ledger.is_used_by_other_merchant(command.terminal, command.merchant):
        return FOREIGN_TERMINAL
    line = _open_total(ledger, command.terminal, command.service)
    if line.captured_minor + amount > SUM_MAX_MINOR:
        return _FULL
    ledger.book_open_total(
        command.terminal,
        command.merchant,
        _replace(line, count=line.count + 1, captured_minor=line.captured_minor + amount),
    )
    ledger.put_record(_replace(original, state=_CAPTURED, captured_minor=amount))
    holders = prorate_dcc(original.dcc, original.amount_minor, 0, amount)
    return Verdict(_DONE, amount, close_number=line.close_number, dcc=holders)


def void(ledger: WorkingSet, command: Command) -> Verdict:
    """VOID, or CANCEL for points and coupons: undo the full amount, once."""
    original = _original_or_decline(ledger, command)
    if isinstance(original, Verdict):
        return original
    return _undo_payment(ledger, command, original, State.VOIDED, command.terminal)


def refund(ledger: WorkingSet, command: Command) -> Verdict:
    """REFUND: return part or all of a payment, repeatedly, up to the captured amount."""
    original = _original_or_decline(ledger, command)
    if isinstance(original, Verdict):
        return original
    amount = command.amount_minor
    if ledger.is_used_by_other_merchant(command.terminal, command.merchant):
        return FOREIGN_TERMINAL
    line = _open_total(ledger, command.terminal, command.service)
    if line.refunded_minor + amount > SUM_MAX_MINOR:
        return _FULL
    left = _update_account(ledger, command, 1, amount, "")
    if isinstance(left, Verdict):
        return left
    ledger.book_open_total(
        command.terminal,
        command.merchant,
        _replace(line, count=line.count + 1, refunded_minor=line.refunded_minor + amount),
    )
    ledger.put_record(
        _replace(
            original,
            state=int(State.REFUNDED),
            refunded_minor=original.refunded_minor + amount,
        )
    )
    holders = prorate_dcc(original.dcc, original.amount_minor, original.refunded_minor, amount)
    return Verdict(_DONE, amount, 0, line.close_number, left, holders)


def reverse(ledger: WorkingSet, command: Command) -> Verdict:
    """Apply a REVERSAL, which ensures that the original transaction charges nothing.

    If it has not arrived, a tombstone declines it later. A refunded original needs manual review.
    """
    original = ledger.records.get(command.original_key)
    old = ledger.log_format < 3
    refused = check_follow_up(command, original, ledger.log_format)
    if old and original is not None and original.state not in (_AUTHORISED, _CAPTURED):
        refused = check_original_identity(
            command, original, ledger.log_format
        ) or wrong_state_refusal(original)
    if refused is not None:
        return declined(DECLINE_CODE[refused.kind], refused.message)
    if original is None:
        ledger.put_record(_build_tombstone(ledger, command))
        return Verdict(_DONE, command.amount_minor)
    if charges_nothing(original):
        return Verdict(_DONE, 0, dcc=prorate_dcc(original.dcc, original.amount_minor, 0, 0))
    if original.state != _AUTHORISED:
        return _undo_payment(ledger, command, original, State.REVERSED, command.terminal)
    if old and _expire_if_due(ledger, original):
        return _EXPIRED
    ledger.put_record(_replace(original, state=int(State.REVERSED)))
    return Verdict(_DONE, original.amount_minor, dcc=original.dcc)


def advise(ledger: WorkingSet, command: Command) -> Verdict:
    """Apply an ADVICE, which reports whether an e-money payment was written to the card.

    UNKNOWN (処理未了) leaves the value unchanged, WRITTEN confirms it, and NOT_WRITTEN undoes it
    in the totals of the original's terminal.
    """
    original = _original_or_decline(ledger, command)
    if isinstance(original, Verdict):
        return original
    if command.card_write == CardWrite.NOT_WRITTEN:
        terminal = terminal_of(command.original_key)
        return _undo_payment(ledger, command, original, State.NOT_DONE, terminal)
    unknown = command.card_write == CardWrite.UNKNOWN
    ledger.put_record(
        _replace(
            original,
            state=int(State.UNKNOWN) if unknown else _CAPTURED,
            card_write=command.card_write,
        )
    )
    account = ledger.account(command.service, command.card_token)
    return Verdict(_DONE, 0, balance_minor=account.balance_minor)


def _undo_payment(
    ledger: WorkingSet, command: Command, original: Record, state: State, terminal: str
) -> Verdict:
    """Undo a captured payment: update its state, its account and the terminal's totals."""
    amount = original.captured_minor
    if ledger.is_used_by_other_merchant(terminal, original.merchant):
        return FOREIGN_TERMINAL
    line = _open_total(ledger, terminal, command.service)
    if line.voided_minor + amount > SUM_MAX_MINOR:
        return _FULL
    sign = -_SIGN.get(original.type, 0)
    left = _update_account(ledger, command, sign, amount, "")
    if isinstance(left, Verdict):
        return left
    if ledger.log_format >= 4 and original.type == Type.EARN and original.original_key:
        ledger.put_claim(original.merchant, original.original_key, "")
    ledger.book_open_total(
        terminal,
        original.merchant,
        _replace(line, count=line.count + 1, voided_minor=line.voided_minor + amount),
    )
    ledger.put_record(
        _replace(original, state=int(state), card_write=command.card_write or original.card_write)
    )
    holders = prorate_dcc(original.dcc, original.amount_minor, 0, amount)
    return Verdict(_DONE, amount, 0, line.close_number, left, holders)


def _update_account(
    ledger: WorkingSet, command: Command, sign: int, amount_minor: int, used_by: str
) -> int | Verdict | None:
    """Change a stored-value balance or a coupon. Return the new balance, or a decline.

    A coupon is used by the key `used_by`, or given back when that is empty.
    """
    service, token = command.service, command.card_token
    if service not in KEEPS_ACCOUNT:
        return None
    account = ledger.account(service, token)
    if service == _COUPON:
        if used_by and account.used_by:
            return declined(NOT_PERMITTED, "the coupon is already redeemed")
        ledger.put_account(service, token, Account(0, used_by))
        return None
    left = account.balance_minor + sign * amount_minor
    if left < 0:
        return declined(NO_FUNDS, "not enough stored value", account.balance_minor)
    if left > AMOUNT_MAX_MINOR:
        return declined(OVER_LIMIT, "more than an account can hold", account.balance_minor)
    ledger.put_account(service, token, Account(left))
    return left


def _original_or_decline(ledger: WorkingSet, command: Command) -> Record | Verdict:
    """Return the payment that a command such as a refund refers to, or a decline if not allowed."""
    original = ledger.records.get(command.original_key)
    refused = check_follow_up(command, original, ledger.log_format)
    if refused is not None:
        return declined(DECLINE_CODE[refused.kind], refused.message)
    assert original is not None, "examine lets only a reversal pass without its original"
    return original


def _expire_if_due(ledger: WorkingSet, original: Record) -> bool:
    """Mark an authorisation as expired if its time is up, and return whether it has expired."""
    if ledger.stamp_ms - original.receipt.settled_at_ms < AUTHORISATION_LIFE_MS:
        return False
    ledger.put_record(_replace(original, state=int(State.EXPIRED)))
    return True


def _build_tombstone(ledger: WorkingSet, command: Command) -> Record:
    """Build the record that declines a payment which arrives after its reversal."""
    # It is its original's stored answer already: whatever arrives under that key hears it.
    receipt = Receipt(
        key=command.original_key,
        fingerprint=b"",
        outcome=int(Outcome.DECLINED),
        response_code=NO_ACTION,
        rrn=ledger.rrn,
        approval_code="",
        state=int(State.REVERSED),
        balance_minor=None,
        settled_at_ms=ledger.stamp_ms,
        index=ledger.index,
        reason="reversed before it arrived",
    )
    return Record(receipt, command.merchant, command.service, 0, int(State.REVERSED), 0)


def _open_total(ledger: WorkingSet, terminal: str, service: int) -> OpenTotal:
    """Return a terminal's open total for one service."""
    return ledger.terminal_totals(terminal).get(service) or OpenTotal(service)


def _decline_test_token(command: Command) -> Verdict:
    """Return the simulated decline for a test card, chosen by the suffix of its token."""
    token = command.card_token
    return declined(*TEST_DECLINES[token[token.rindex("-") :]])


_replace = msgspec.structs.replace
_EXPIRED: Final = declined(NO_ACTION, "the authorisation has expired")
FOREIGN_TERMINAL: Final = declined(
    WRONG_TERMINAL, "another merchant has open totals under this terminal id"
)
_FULL: Final = declined(OVER_LIMIT, "the open total of the terminal is full: close it first")

_BY_TYPE: Final[dict[Type, Rule]] = {
    Type.AUTHORISE: authorise,
    Type.CAPTURE: capture,
    Type.SALE: pay_in_one_step,
    Type.VOID: void,
    Type.REFUND: refund,
    Type.REVERSAL: reverse,
    Type.TOP_UP: pay_in_one_step,
    Type.BALANCE: inquire_balance,
    Type.EARN: earn,
    Type.REDEEM: pay_in_one_step,
    Type.CANCEL: void,
    Type.ADVICE: advise,
}

RULES: Final[dict[tuple[int, int], Rule]] = {
    (int(service), int(kind)): _BY_TYPE[kind]
    for service, kinds in ALLOWED.items()
    for kind in kinds
}
"""The rule of every service and type that is allowed."""
