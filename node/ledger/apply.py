"""Applies log entries to the ledger, including daily closes (日計), and serves ledger reads."""

from typing import Final

import msgspec

from node.ledger import acquired, registry, retention, windows
from node.ledger.admission import replay_receipt
from node.ledger.commands import (
    RESULT_TYPES,
    RETENTION_FORMAT,
    Command,
    Outcome,
    Receipt,
    ServiceTotal,
    State,
    Type,
    decode_batch,
)
from node.ledger.horizon import archived_receipt, needs_archive, read_horizon
from node.ledger.rules import FOREIGN_TERMINAL, RULES, declined, key_reused_receipt, store_verdict
from node.ledger.services import (
    AMOUNT_MAX_MINOR,
    APPROVED,
    INVALID_AMOUNT,
    NOT_PERMITTED,
    TOTALS_DIFFER,
)
from node.ledger.tables import (
    Closing,
    LedgerStorage,
    OpenTotal,
    Record,
    Table,
    TerminalTotals,
    decode_record,
    decode_terminal_totals,
    read_texts,
)
from node.ledger.working_set import WorkingSet


def open_totals(by_service: TerminalTotals, service: int) -> tuple[ServiceTotal, ...]:
    """A terminal's open totals for one service, or for all that have activity if `service` is 0."""
    if service:
        return (by_service.get(service, OpenTotal(service)).total(),)
    return tuple(
        by_service[number].total() for number in sorted(by_service) if by_service[number].count
    )


def totals_match(totals: tuple[ServiceTotal, ...], expected: tuple[ServiceTotal, ...]) -> bool:
    """Whether two sets of totals match, treating a missing service as zero."""
    ours = {total.service: total for total in totals if total != ServiceTotal(total.service)}
    theirs = {total.service: total for total in expected if total != ServiceTotal(total.service)}
    return ours == theirs


def apply_daily_close(ledger: WorkingSet, command: Command, approval_code: str) -> Receipt:
    """Apply a terminal's daily close for one service or all, and store its receipt.

    If the terminal sent totals that differ from the ledger's, the result is MISMATCH (95) with
    both sets, and nothing is reset. The terminal must then close again under a new key.
    """
    by_service = ledger.terminal_totals(command.terminal)
    totals = open_totals(by_service, command.service)
    if command.expected is not None and not totals_match(totals, command.expected):
        receipt = _close_or_control_receipt(
            ledger, command, Outcome.MISMATCH, "", totals, command.expected
        )
    else:
        receipt = _close_or_control_receipt(
            ledger, command, Outcome.APPROVED, approval_code, totals, ()
        )
        for total in totals:
            if total.count:
                number = by_service[total.service].close_number
                ledger.put_closing(
                    Closing(command.terminal, number, total, command.key, ledger.stamp_ms)
                )
                ledger.put_open_total(command.terminal, OpenTotal(total.service, number + 1))
    ledger.put_record(
        Record(receipt, command.merchant, command.service, command.type, int(State.DONE), 0)
    )
    return receipt


def apply_control(ledger: WorkingSet, command: Command) -> Receipt:
    """Apply a non-payment command, such as a merchant registry or service window update."""
    receipt = _close_or_control_receipt(ledger, command, Outcome.APPROVED, "", (), ())
    if registry.is_update(command):
        if reason := registry.apply_part(ledger.storage, command.memo, ledger.stamp_ms):
            receipt = msgspec.structs.replace(
                receipt,
                outcome=_DECLINED,
                response_code=NOT_PERMITTED,
                state=_STATE_DECLINED,
                reason=reason,
            )
    elif command.memo:
        windows.store_schedule(ledger, command)
    ledger.put_record(Record(receipt, "", 0, command.type, receipt.state, 0))
    return receipt


def _close_or_control_receipt(
    ledger: WorkingSet,
    command: Command,
    outcome: Outcome,
    approval_code: str,
    totals: tuple[ServiceTotal, ...],
    expected: tuple[ServiceTotal, ...],
) -> Receipt:
    """Build the receipt of a daily close or a control command."""
    approved = outcome == Outcome.APPROVED
    return Receipt(
        key=command.key,
        fingerprint=command.fingerprint,
        outcome=int(outcome),
        response_code=APPROVED if approved else TOTALS_DIFFER,
        rrn=ledger.rrn,
        approval_code=approval_code,
        state=int(State.DONE),
        balance_minor=None,
        settled_at_ms=ledger.stamp_ms,
        index=ledger.index,
        reason="" if approved else "the terminal's totals differ from the centre's",
        totals=totals,
        expected=expected,
    )


_ARCHIVE: Final = int(Type.ARCHIVE)
_CLOSE: Final = int(Type.CLOSE)
_ORDER: Final = int(Type.ORDER)
_DECLINED: Final = int(Outcome.DECLINED)
_STATE_DECLINED: Final = int(State.DECLINED)
_MAY_BE_ZERO: Final = frozenset({int(Type.BALANCE), int(Type.ADVICE)})


def apply_payload(storage: LedgerStorage, index: int, payload: bytes) -> tuple[Receipt, ...]:
    """Apply the log entry at `index`, and return one receipt per command, in order.

    All rows are read first (one `get` a table) and written last (one `put` a table). Commands see
    what those before them in the batch did, but ARCHIVE commands take effect last. Raises
    `PayloadError` for bytes this version cannot read, before anything is written.
    """
    if not payload:
        return ()
    batch = decode_batch(payload)
    ledger = WorkingSet(storage, batch, index)
    horizon = read_horizon(storage)
    ledger.horizon_date = horizon.date
    # The reference number (ISO 8583 field 37) has 9 + 3 hexadecimal digits: see references.py.
    serial = f"{ledger.serial:09X}"
    receipts: list[Receipt] = []
    orders: list[tuple[int, Command]] = []
    for position, command in enumerate(batch.commands):
        ledger.rrn = f"{serial}{position:03X}"
        known = ledger.records.get(command.key)
        if known is not None:
            receipts.append(_replay_or_decline(ledger, command, known))
        elif command.type == _ARCHIVE and batch.log_format >= RETENTION_FORMAT:
            orders.append((position, command))
        elif horizon.date and needs_archive(
            horizon, command, command.original_key in ledger.records, batch.log_format
        ):
            receipts.append(archived_receipt(horizon, command))
        else:
            receipts.append(_apply_new_command(ledger, command, position))
    ledger.write(storage)
    for position, command in orders:
        receipt = retention.apply_order(storage, command, index, batch.stamp_ms, batch.log_format)
        receipts.insert(position, receipt)
    return tuple(receipts)


def approval_code(serial: int, position: int) -> str:
    """Derive a random-looking six-digit code from the reference number (ISO 8583 field 38)."""
    return f"{(serial * 4096 + position) * 736_339 % 1_000_000:06d}"


def _apply_new_command(ledger: WorkingSet, command: Command, position: int) -> Receipt:
    """Run the payment rule for a command with an unused key, and store its record."""
    if command.type == _CLOSE and not ledger.is_used_by_other_merchant(
        command.terminal, command.merchant
    ):
        return apply_daily_close(ledger, command, approval_code(ledger.serial, position))
    if command.type == _ORDER:
        return apply_control(ledger, command)
    rule = RULES.get((command.service, command.type))
    if command.type == _CLOSE:
        verdict = FOREIGN_TERMINAL
    elif rule is None and command.type in RESULT_TYPES:
        return acquired.apply_result(ledger, command)
    # The API validates type and amount, but an entry that slipped through must not stop replicas.
    elif rule is None:
        verdict = _NOT_PERMITTED
    elif not 0 < command.amount_minor <= AMOUNT_MAX_MINOR and not (
        command.amount_minor == 0 and command.type in _MAY_BE_ZERO
    ):
        verdict = _INVALID_AMOUNT
    elif command.acquirer:
        return acquired.hold_payment(ledger, command)
    elif command.original_key and acquired.involves_acquirer(ledger, command):
        command, verdict = acquired.apply_follow_up(ledger, command, rule)
    else:
        verdict = rule(ledger, command)
    code = approval_code(ledger.serial, position)
    return store_verdict(ledger, command, verdict, ledger.rrn, code)


def _replay_or_decline(ledger: WorkingSet, command: Command, known: Record) -> Receipt:
    """Return the original receipt for a retried command, or a decline if its content differs."""
    return replay_receipt(known, command.fingerprint) or key_reused_receipt(ledger, command)


_NOT_PERMITTED: Final = declined(NOT_PERMITTED, "the service does not have this transaction type")
_INVALID_AMOUNT: Final = declined(INVALID_AMOUNT, "the amount is out of range")


def inquire(storage: LedgerStorage, key: str) -> Record | None:
    """Return the record of an idempotency key, or None if the ledger has none.

    A tombstone shows as a declined receipt, REVERSED: its original was, or will be, refused. An
    authorisation that has run out stays AUTHORISED until something touches it.
    """
    row = storage.get(Table.RECORD, (key,)).get(key)
    return None if row is None else decode_record(row)


class Interim(msgspec.Struct, frozen=True):
    """A terminal's totals since its last close, as of log entry `index`.

    `as_of_ms` is the leader's time of the newest settlement. `merchant` owns the totals; it is
    empty if the ledger does not record that.
    """

    totals: tuple[ServiceTotal, ...]
    index: int
    as_of_ms: int
    merchant: str = ""


def read_terminal_owner(storage: LedgerStorage, terminal: str) -> str:
    """Return the id of the merchant that last used a terminal, or "" if none is recorded.

    It is recorded only from log format 4 on.
    """
    return read_texts(storage, Table.OWNER, (terminal,)).get(terminal, "")


def read_interim_totals(
    storage: LedgerStorage, terminal: str, service: int
) -> tuple[ServiceTotal, ...]:
    """Return a terminal's totals since its last close (中間計), without resetting them.

    One service: its total, also when nothing was done. `service` 0, all: those with any act.
    """
    row = storage.get(Table.TOTAL, (terminal,)).get(terminal)
    return open_totals({} if row is None else decode_terminal_totals(row), service)
