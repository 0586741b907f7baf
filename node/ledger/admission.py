"""Checks before logging: replays, reused keys, invalid originals and unavailable services."""

import enum
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from node.ledger.commands import (
    WITHOUT_RECORD,
    CardWrite,
    Command,
    Dcc,
    Outcome,
    Receipt,
    State,
    Type,
    is_same_request,
    newest_format,
)
from node.ledger.horizon import Horizon, archived_receipt, needs_archive, read_horizon
from node.ledger.services import (
    BAD_INPUT,
    INVALID_AMOUNT,
    KEEPS_ACCOUNT,
    KEY_REUSED,
    NAMES_ORIGINAL,
    NO_ACTION,
    NO_RESPONSE,
    NOT_OFFERED,
    NOT_PERMITTED,
    ORIGINAL_NOT_FOUND,
    OVER_LIMIT,
    PAIRS,
    WITHDRAWN_CURRENCIES,
    WRONG_TERMINAL,
)
from node.ledger.tables import (
    LedgerStorage,
    Outbox,
    Record,
    Table,
    decode_record,
    find_pending,
    read_outboxes,
    terminal_of,
)


class RefusalKind(enum.StrEnum):
    """The reasons for rejecting a well-formed request without logging it.

    KEY_REUSED is ALREADY_EXISTS, ORIGINAL_NOT_FOUND is NOT_FOUND, and the last five
    are FAILED_PRECONDITION in gRPC; all others are bad input, INVALID_ARGUMENT. A refusal that is
    `in_doubt` is UNKNOWN.
    """

    KEY_REUSED = "key_reused"
    ORIGINAL_NOT_FOUND = "original_not_found"
    ORIGINAL_DIFFERS = "original_differs"
    NOT_ALLOWED = "not_allowed"
    WRONG_STATE = "wrong_state"
    EXCEEDS_REMAINING = "exceeds_remaining"
    AMOUNT_DIFFERS = "amount_differs"
    SERVICE_NOT_OFFERED = "service_not_offered"
    SERVICE_RESTRICTED = "service_restricted"
    NOT_CONTRACTED = "not_contracted"
    WRONG_MERCHANT = "wrong_merchant"
    ARCHIVED = "archived"


MAY_CHANGE: Final = frozenset(
    {
        RefusalKind.ORIGINAL_NOT_FOUND,
        RefusalKind.WRONG_STATE,
        RefusalKind.EXCEEDS_REMAINING,
        RefusalKind.AMOUNT_DIFFERS,
    }
)
"""Rejections that a command in flight could invalidate, by creating or changing the original."""

DECLINE_CODE: Final[dict[RefusalKind, str]] = {
    RefusalKind.KEY_REUSED: KEY_REUSED,
    RefusalKind.ORIGINAL_NOT_FOUND: ORIGINAL_NOT_FOUND,
    RefusalKind.ORIGINAL_DIFFERS: NOT_PERMITTED,
    RefusalKind.NOT_ALLOWED: NOT_PERMITTED,
    RefusalKind.WRONG_STATE: NO_ACTION,
    RefusalKind.EXCEEDS_REMAINING: OVER_LIMIT,
    RefusalKind.AMOUNT_DIFFERS: INVALID_AMOUNT,
}
"""The code of the stored decline when the same is found only at apply. 12 is key reuse alone."""


_REFUSAL_CODE: Final[dict[RefusalKind, str]] = {
    RefusalKind.KEY_REUSED: KEY_REUSED,
    RefusalKind.ORIGINAL_NOT_FOUND: ORIGINAL_NOT_FOUND,
    RefusalKind.SERVICE_NOT_OFFERED: NOT_OFFERED,
    RefusalKind.SERVICE_RESTRICTED: NOT_OFFERED,
    RefusalKind.NOT_CONTRACTED: NOT_PERMITTED,
    RefusalKind.WRONG_MERCHANT: WRONG_TERMINAL,
    RefusalKind.ARCHIVED: NOT_PERMITTED,
}
"""Response codes for rejections; the default is `BAD_INPUT`."""


class Refusal(msgspec.Struct, frozen=True):
    """A request's rejection, which unlike a decline is not stored in the ledger.

    `field` is named as in proto/settlement.proto. `facts` holds machine-readable details.
    `final` keeps the request out of the log even while other commands act on its original.
    `in_doubt` means that the customer may have been charged all the same.
    """

    kind: RefusalKind
    field: str
    message: str
    facts: tuple[tuple[str, str], ...] = ()
    final: bool = False
    in_doubt: bool = False

    @property
    def may_change(self) -> bool:
        """Whether this refusal is temporary: a later change to the payment could lift it."""
        return self.kind in MAY_CHANGE and not self.final

    @property
    def response_code(self) -> str:
        """The ISO 8583 response code (field 39)."""
        return NO_RESPONSE if self.in_doubt else _REFUSAL_CODE.get(self.kind, BAD_INPUT)


KEY_REUSED_REFUSAL: Final = Refusal(
    RefusalKind.KEY_REUSED, "stan", "the key was used before with other content"
)

_TARGETS: Final[dict[int, frozenset[int]]] = {
    Type.CAPTURE: frozenset({Type.AUTHORISE}),
    Type.VOID: frozenset({Type.SALE, Type.AUTHORISE}),
    Type.REFUND: frozenset({Type.SALE, Type.AUTHORISE}),
    Type.CANCEL: frozenset({Type.EARN, Type.REDEEM}),
    Type.REVERSAL: frozenset({Type.AUTHORISE, Type.SALE, Type.TOP_UP, Type.EARN, Type.REDEEM}),
    Type.ADVICE: frozenset({Type.SALE, Type.TOP_UP}),
}

_STATES: Final[dict[int, frozenset[int]]] = {
    Type.CAPTURE: frozenset({State.AUTHORISED}),
    Type.VOID: frozenset({State.CAPTURED}),
    Type.REFUND: frozenset({State.CAPTURED, State.REFUNDED}),
    Type.CANCEL: frozenset({State.CAPTURED}),
    Type.REVERSAL: frozenset({State.AUTHORISED, State.CAPTURED, State.UNKNOWN}),
    Type.ADVICE: frozenset({State.CAPTURED, State.UNKNOWN}),
}

_CHARGES_NOTHING: Final = frozenset(
    {State.DECLINED, State.VOIDED, State.REVERSED, State.EXPIRED, State.NOT_DONE}
)

_REVERSIBLE_CLASSES: Final = (".0100", ".0200")


def check_follow_up(
    command: Command, original: Record | None, log_format: int = newest_format()
) -> Refusal | None:
    """Check a capture, void, refund, reversal or advice against its payment; None if valid.

    The command's type must refer to an original and be allowed for its service. Expiry is not
    checked here, because it depends on the entry's timestamp.
    """
    if original is None:
        return _check_missing_original(command)
    refused = check_original_identity(command, original, log_format)
    if refused is not None or (command.type == Type.REVERSAL and charges_nothing(original)):
        return refused
    return _check_original_state(command, original, log_format) or _check_follow_up_amount(
        command, original
    )


def charges_nothing(original: Record) -> bool:
    """Whether the transaction ended without a charge, so that reversing it is a no-op."""
    return original.state in _CHARGES_NOTHING


def _check_missing_original(command: Command) -> Refusal | None:
    """Return a "not found" refusal for a command that refers to an unknown payment, or None.

    It is None for a terminal's reversal that arrives before its own payment.
    """
    if (
        command.type == Type.REVERSAL
        and terminal_of(command.original_key) == command.terminal
        and command.original_key.endswith(_REVERSIBLE_CLASSES)
    ):
        return None
    return _not_found_refusal(command)


def check_original_identity(command: Command, original: Record, log_format: int) -> Refusal | None:
    """Check that `command` may refer to the earlier payment `original`, whatever its state."""
    if original.merchant != command.merchant and command.type != Type.ADVICE:
        return _not_found_refusal(command)
    if not original.type:  # a tombstone
        reverses = command.type == Type.REVERSAL and _is_original_sender(command, original)
        return None if reverses else wrong_state_refusal(original)
    if original.service != command.service:
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS, "service", "the original is of another service"
        )
    if command.type == Type.REVERSAL and not _is_original_sender(command, original):
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS,
            "original_key",
            "only the terminal that sent the original can reverse it",
        )
    if original.type not in _TARGETS[command.type]:
        hint = f": name its original {original.original_key}" if original.original_key else ""
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS,
            "original_key",
            f"{Type(command.type).name} of a {Type(original.type).name} is not possible{hint}",
        )
    if original.card_token != command.card_token and (
        command.card_token or command.service in KEEPS_ACCOUNT
    ):
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS, "card_token", "the original is of another card token"
        )
    return _check_dcc_offer(command.dcc, original.dcc, log_format)


def _check_dcc_offer(stated: Dcc | None, offered: Dcc | None, log_format: int) -> Refusal | None:
    """Check that a DCC follow-up uses the currency and rate that the cardholder accepted."""
    if stated is None or offered is None:
        return None
    if stated.card_currency != offered.card_currency:
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS,
            "dcc.card_currency",
            f"the original was offered in {offered.card_currency}",
        )
    if log_format >= 2 and stated.rate != offered.rate:
        return Refusal(
            RefusalKind.ORIGINAL_DIFFERS,
            "dcc.rate",
            f"the original was offered at {offered.rate}",
        )
    return None


def _check_original_state(command: Command, original: Record, log_format: int) -> Refusal | None:
    """Refuse a follow-up if the state of its original transaction does not allow it."""
    state = original.state
    if state not in _STATES[command.type]:
        return wrong_state_refusal(original)
    if command.type == Type.REVERSAL and (state == State.AUTHORISED) != (
        original.type == Type.AUTHORISE
    ):
        return Refusal(
            RefusalKind.WRONG_STATE, "original_key", "the authorisation is captured: void it"
        )
    if command.type == Type.ADVICE:
        if command.card_write not in _CARD_WRITES:
            return Refusal(RefusalKind.NOT_ALLOWED, "card_write", "an advice says what was written")
        if (
            log_format >= 2
            and state != State.UNKNOWN
            and not _is_original_sender(command, original)
        ):
            return Refusal(
                RefusalKind.WRONG_STATE,
                "original_key",
                "its result is not unknown: only the terminal that sent it can advise on it",
            )
        if original.card_write and (
            original.card_write != CardWrite.UNKNOWN or command.card_write == CardWrite.UNKNOWN
        ):
            return Refusal(
                RefusalKind.WRONG_STATE,
                "card_write",
                f"already advised as {CardWrite(original.card_write).name}",
            )
    return None


def _is_original_sender(command: Command, original: Record) -> bool:
    """Whether the command comes from the merchant and terminal that sent the original."""
    terminal = terminal_of(command.original_key)
    return (command.merchant, command.terminal) == (original.merchant, terminal)


_CARD_WRITES: Final = frozenset({CardWrite.UNKNOWN, CardWrite.WRITTEN, CardWrite.NOT_WRITTEN})


def _check_follow_up_amount(command: Command, original: Record) -> Refusal | None:
    """Refuse a follow-up whose amount does not fit the original transaction."""
    amount = command.amount_minor
    if command.type == Type.CAPTURE:
        return _refuse_if_exceeds_remaining(amount, original.amount_minor)
    if command.type == Type.REFUND:
        return _refuse_if_exceeds_remaining(
            amount, original.captured_minor - original.refunded_minor
        )
    full_amount = original.captured_minor or original.amount_minor
    if amount == full_amount or (command.type == Type.ADVICE and amount == 0):
        return None
    return Refusal(
        RefusalKind.AMOUNT_DIFFERS, "amount_minor", f"must be the whole amount, {full_amount}"
    )


def _refuse_if_exceeds_remaining(amount: int, remaining: int) -> Refusal | None:
    """Return a refusal if `amount` is more than the remaining amount of the original payment."""
    if amount <= remaining:
        return None
    return Refusal(
        RefusalKind.EXCEEDS_REMAINING, "amount_minor", f"{amount} is more than is left, {remaining}"
    )


def _not_found_refusal(command: Command) -> Refusal:
    """Build the refusal for a command whose original transaction is unknown to its merchant."""
    return Refusal(
        RefusalKind.ORIGINAL_NOT_FOUND,
        "original_key",
        f"no transaction {command.original_key} of this merchant",
    )


def wrong_state_refusal(original: Record) -> Refusal:
    """Build the refusal for an operation, such as a refund, on a payment in the wrong state."""
    return Refusal(
        RefusalKind.WRONG_STATE, "original_key", f"the original is {State(original.state).name}"
    )


def archived_refusal(horizon_date: int, key: str, *, in_doubt: bool = True) -> Refusal:
    """Build the refusal for a request that needs the record `key`, which may be archived (A2)."""
    if in_doubt:
        consequence = (
            f"{key} may have been settled: ask the centre to look it up in the archive. "
            "If you meant today, correct the terminal's date"
        )
    else:
        consequence = f"{key} can no longer be changed. This request was not executed"
    return Refusal(
        RefusalKind.ARCHIVED,
        "",
        f"business dates before {horizon_date} are archived, so {consequence}",
        facts=(("horizon", str(horizon_date)), ("key", key)),
        in_doubt=in_doubt,
    )


def final_answer(command: Command, answer: Receipt | Refusal) -> Receipt | Refusal:
    """Return the answer for a command's caller, which is a refusal if its receipt is ARCHIVED.

    A follow-up with a recent key was certainly not executed. A reversal stays in doubt, because its
    sender wants to know about the original.
    """
    if isinstance(answer, Refusal) or answer.outcome != _ARCHIVED:
        return answer
    date = answer.balance_minor or 0
    if command.type == Type.REVERSAL and Horizon(date).covers(command.original_key):
        return archived_refusal(date, command.original_key)
    if Horizon(date).covers(command.key):
        return archived_refusal(date, command.key)
    return archived_refusal(date, command.original_key, in_doubt=False)


def admit(storage: LedgerStorage, commands: Sequence[Command]) -> list[Receipt | Refusal | None]:
    """Pre-check commands against the ledger: a replayed receipt, a refusal or None for each.

    A `Receipt` is a replay or ARCHIVED, a `Refusal` is not logged, and None means that the command
    should be proposed. Apply checks again and is final. Only apply checks funds, coupons, receipts,
    terminal ownership, test tokens and expiry; it stores a decline.
    """
    keys = {command.key for command in commands}
    keys.update(command.original_key for command in commands if command.original_key)
    records = storage.get(Table.RECORD, keys)
    horizon = read_horizon(storage)
    answers = [_admit(command, records, horizon) for command in commands]
    if terminals := {command.terminal for command in commands if command.acquirer}:
        outboxes = read_outboxes(storage, terminals)
        for position, command in enumerate(commands):
            if command.key not in records and (outbox := outboxes.get(command.terminal)):
                answers[position] = _replay_if_pending(command, outbox) or answers[position]
    return answers


def replay_receipt(record: Record, fingerprint: bytes) -> Receipt | None:
    """Return the stored receipt for a retried request, or None if the request's content differs.

    The receipt is marked as replayed (C1).

    A tombstone is replayed for any fingerprint.
    """
    first = record.receipt
    if is_same_request(first.fingerprint, fingerprint) or not record.type:
        return msgspec.structs.replace(first, replayed=True)
    return None


def _replay_if_pending(command: Command, outbox: Outbox) -> Receipt | Refusal | None:
    """Return the provisional receipt if the command's key is pending at an acquirer.

    As a receipt, it passes the later checks: a refusal would deny a charge that may still happen.
    """
    item = find_pending(outbox, command.key)
    if item is None:
        return None
    is_retry = is_same_request(item.command.fingerprint, command.fingerprint)
    return item.pending_receipt(replayed=True) if is_retry else KEY_REUSED_REFUSAL


def _admit(
    command: Command, records: dict[str, bytes], horizon: Horizon
) -> Receipt | Refusal | None:
    """Return a command's replayed receipt, its refusal, or None if it should be logged."""
    known = records.get(command.key)
    if known is not None:
        return replay_receipt(decode_record(known), command.fingerprint) or KEY_REUSED_REFUSAL
    if needs_archive(horizon, command, command.original_key in records):
        return archived_receipt(horizon, command)
    if command.type in _WITHOUT_SERVICE:
        return None
    if (command.service, command.type) not in PAIRS:
        return Refusal(
            RefusalKind.NOT_ALLOWED, "type", "the service does not have this transaction type"
        )
    if command.type not in NAMES_ORIGINAL:
        # Checked here and not in validation, so that a retry of an earlier sale is still replayed.
        if command.dcc is not None and command.dcc.card_currency in WITHDRAWN_CURRENCIES:
            withdrawn = f"{command.dcc.card_currency} has been withdrawn from ISO 4217"
            return Refusal(RefusalKind.NOT_ALLOWED, "dcc.card_currency", withdrawn)
        return None
    row = records.get(command.original_key)
    original = None if row is None else decode_record(row)
    if command.type == Type.ADVICE and _is_hidden_from_advice(command, original):
        # Final, because the decline that apply stores would describe the original.
        return msgspec.structs.replace(_not_found_refusal(command), final=True)
    return check_follow_up(command, original)


def _is_hidden_from_advice(command: Command, original: Record | None) -> bool:
    """Whether to answer "not found" to a card write report (ADVICE) on someone else's payment.

    Another merchant may only resolve an unknown card write, and must present the card. An absent
    key of another terminal gets the same response as a hidden one.
    """
    if original is None:
        return terminal_of(command.original_key) != command.terminal
    return original.merchant != command.merchant and not (
        original.state == State.UNKNOWN and original.card_token == command.card_token
    )


_ARCHIVED: Final = int(Outcome.ARCHIVED)
_WITHOUT_SERVICE: Final = frozenset({Type.CLOSE, Type.ORDER, *WITHOUT_RECORD})
ALWAYS: Final = frozenset({Type.REVERSAL, Type.ADVICE, Type.ORDER, Type.CLOSE, *WITHOUT_RECORD})
"""Types accepted even for an unavailable service, so that open transactions can finish."""

Answer = Receipt | Refusal | None
Admit = Callable[[Sequence[Command]], list[Answer]]
