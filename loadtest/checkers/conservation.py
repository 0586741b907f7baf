"""Checks that closes, open totals, originals and balances equal the sum of the records.

Every sum is recomputed from the individual records, with an independent implementation of the
ledger's rules. Brought-forward rows stand for the deleted records. If the archive is known, each
ledger must also balance with those records themselves.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from loadtest.checkers import CheckResult
from loadtest.client.request import CardWrite, Type
from loadtest.client.services import Service
from loadtest.evidence.ledger import (
    APPROVED,
    CHARGES,
    Closing,
    Evidence,
    Forward,
    Ledger,
    Record,
    Total,
)

QUESTION: Final = (
    "Do closes, open totals, originals and balances equal the sum of the records?",
    "日計・未締め合計・元取引・残高は、記録の合計と一致するか",
)
HOW: Final = (
    "All sums are recomputed from the individual records, independently of the node's code, and "
    "compared with each ledger. No balance may ever have been negative.",
    "個々の記録から検証側独自の規則で合計を作り直し、各元帳の値と照合します。残高が一度も負になら"
    "ないことも確かめます。",
)

_CAPTURES: Final = frozenset({Type.SALE, Type.CAPTURE, Type.TOP_UP, Type.EARN, Type.REDEEM})
_UNDOES: Final = frozenset({Type.VOID, Type.CANCEL, Type.REVERSAL, Type.ADVICE})
_ADDS: Final = frozenset({Type.TOP_UP, Type.EARN})
_TAKES: Final = frozenset({Type.SALE, Type.REDEEM})
_STORED: Final = frozenset({Service.E_MONEY, Service.POINT})

_Line = tuple[int, int, int, int]
"""Count, captured, voided, refunded."""


def check(evidence: Evidence) -> CheckResult:
    """Check that each ledger's totals and balances equal the sum of its transactions."""
    problems: list[str] = []
    distinct: set[str] = set()
    looked_at = 0
    for ledger, restored in zip(
        evidence.in_sync_ledgers(), evidence.restored_ledgers(), strict=True
    ):
        looked_at += len(restored.records)
        found = _check_ledger(ledger)
        if evidence.archive is not None:
            more = (*_check_ledger(restored), *_check_archive(ledger, restored))
            found += [f"with its archive, {words}" for words in more]
        problems += [f"{ledger.name}: {words}" for words in found]
        distinct.update(found)
    return CheckResult(looked_at, tuple(problems), len(distinct))


def _check_ledger(ledger: Ledger) -> list[str]:
    """Describe every sum of one ledger that is wrong."""
    by_key = {record.key: record for record in ledger.records}
    return [
        *_check_totals(ledger, by_key),
        *_check_refunds(ledger, by_key),
        *_check_cross_merchant(ledger, by_key),
        *_check_close_merchants(ledger, by_key),
        *_check_points_per_receipt(ledger),
        *_check_dcc_amounts(ledger, by_key),
        *_check_balances(ledger, by_key),
        *_check_coupons(ledger, by_key),
    ]


def _check_archive(ledger: Ledger, restored: Ledger) -> Iterator[str]:
    """Check that the archive has as many records, and such closings, as the ledger has deleted."""
    count = len(restored.records) - len(ledger.records)
    if count != ledger.horizon.removed:
        yield f"{ledger.horizon.removed} records were deleted, and {count} archived"
    sums: dict[tuple[str, int], _Line] = defaultdict(lambda: (0, 0, 0, 0))
    for row in set(restored.closings) - set(ledger.closings):
        sums[row.terminal, row.service] = _add_totals(sums[row.terminal, row.service], _line(row))
    held = {
        (row.terminal, row.service): _line(row) for row in ledger.forward if row.of == "closings"
    }
    for place in sorted(sums.keys() | held.keys()):
        if sums[place] != held.get(place):
            yield f"{place}: deleted closings add up to {sums[place]}, not {held.get(place)}"


def _line(row: Closing | Total | Forward) -> _Line:
    """Return the sums of a row."""
    return row.count, row.captured_minor, row.voided_minor, row.refunded_minor


def _totals_delta(record: Record, by_key: dict[str, Record]) -> _Line | None:
    """Return (count, captured, voided, refunded) that a record adds to its terminal's totals.

    Returns None if the record was not approved or adds nothing.
    """
    amount = record.amount_minor
    if record.outcome != APPROVED:
        return None
    if record.type in _CAPTURES:
        return (1, amount, 0, 0)
    if record.type == Type.REFUND:
        return (1, 0, 0, amount)
    if record.type not in _UNDOES:
        return None
    if record.type == Type.ADVICE and record.card_write != CardWrite.NOT_WRITTEN:
        return None
    original = by_key.get(record.original_key)
    # A reversal of what was only authorised, never arrived or charged nothing takes nothing back.
    if record.type == Type.REVERSAL and not (amount and original and original.type in _CAPTURES):
        return None
    return (1, 0, amount, 0)


def _booking_terminal(record: Record) -> str:
    """Return the ID of the terminal whose sales totals should count this transaction.

    For an advice, that is the terminal of its original transaction.
    """
    key = record.original_key if record.type == Type.ADVICE else record.key
    return key.partition(".")[0]


def _check_totals(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Yield a message for each terminal's stored total that differs from its records' sum.

    Closed and open totals together must count each transaction exactly once.
    """
    sums: dict[tuple[str, int, int], _Line] = defaultdict(lambda: (0, 0, 0, 0))
    for each in ledger.forward:
        if each.of == "period":
            sums[each.terminal, each.service, each.close_number] = _line(each)
    for record in ledger.records:
        moved = _totals_delta(record, by_key)
        if (moved is None) != (record.close_number == 0):
            yield f"{record.key} moved {'nothing' if moved is None else 'value'}, unlike its close"
        if moved is not None:
            place = (_booking_terminal(record), record.service, record.close_number)
            sums[place] = _add_totals(sums[place], moved)
    held: dict[tuple[str, int, int], _Line] = {}
    rows: list[Closing | Total] = [*ledger.closings, *ledger.totals]
    for row in rows:
        place = (row.terminal, row.service, row.close_number)
        if place in held:
            yield f"{place} is both open and closed, or closed twice"
        held[place] = _line(row)
    for place in sorted(sums.keys() | held.keys()):
        made, kept = sums.get(place, (0, 0, 0, 0)), held.get(place, (0, 0, 0, 0))
        if made != kept:
            terminal, service, number = place
            yield (
                f"{terminal}, {Service(service).name}, close {number}: the records add up to "
                f"{made}, the ledger holds {kept} (count, captured, voided, refunded)"
            )


def _check_refunds(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Check that no payment is cancelled twice or refunded beyond its amount."""
    refunded: dict[str, int] = defaultdict(int)
    captured: dict[str, int] = defaultdict(int)
    undone: set[str] = set()
    reversals: set[str] = set()
    for record in ledger.records:
        if record.outcome != APPROVED or not record.original_key or record.type == Type.EARN:
            continue
        # A reversal that found nothing to undo may outlive its original.
        may_be_deleted = ledger.horizon.may_have_removed(record.original_key, 0)
        is_left_behind = may_be_deleted and record.original_key not in by_key
        if record.type == Type.REVERSAL and (record.amount_minor or not is_left_behind):
            reversals.add(record.original_key)
        if record.type == Type.REFUND:
            refunded[record.original_key] += record.amount_minor
        elif record.type == Type.CAPTURE:
            captured[record.original_key] += record.amount_minor
        elif _totals_delta(record, by_key) is not None:
            if record.original_key in undone:
                yield f"{record.original_key} was undone twice"
            undone.add(record.original_key)
    for key in sorted(refunded.keys() | captured.keys() | undone | reversals):
        original = by_key.get(key)
        if original is None:
            yield f"{key} is referenced but is not in the ledger"
            continue
        taken = captured[key] if original.type == Type.AUTHORISE else original.amount_minor
        if refunded[key] > taken or (refunded[key] and key in undone):
            yield f"{key}: {refunded[key]} refunded of {taken}, undone: {key in undone}"
        if key in reversals and original.state in CHARGES:
            yield f"{key}: charges {taken}, though its reversal was approved"
        if taken > original.amount_minor:
            yield f"{key}: {taken} captured of {original.amount_minor} authorised"
        if refunded[key] != original.refunded_minor or taken != original.captured_minor:
            yield (
                f"{key}: the records say {taken} captured, {refunded[key]} refunded; its row "
                f"{original.captured_minor} and {original.refunded_minor}"
            )


def _check_cross_merchant(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Check that no merchant acts on another's payment unless its outcome is unknown (処理未了)."""
    unknown: set[str] = set()
    for record in sorted(ledger.records, key=lambda record: record.rrn):
        original = by_key.get(record.original_key)
        if record.outcome != APPROVED or original is None or record.type == Type.EARN:
            continue
        if record.merchant != original.merchant and record.original_key not in unknown:
            yield f"{record.key} of {record.merchant} acts on {original.key} of {original.merchant}"
        if record.type == Type.ADVICE:
            unknown.discard(record.original_key)
            if record.card_write == CardWrite.UNKNOWN:
                unknown.add(record.original_key)


def _check_close_merchants(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Check that closed totals hold only transactions of the merchant that closed them."""
    closes = {
        (row.terminal, row.service, row.close_number): by_key.get(row.close_key)
        for row in ledger.closings
    }
    for record in ledger.records:
        close = closes.get((_booking_terminal(record), record.service, record.close_number))
        booked = by_key.get(record.original_key, record) if record.type == Type.ADVICE else record
        if close is not None and close.merchant != booked.merchant:
            yield f"{record.key} of {booked.merchant} was closed by {close.merchant}"


def _check_points_per_receipt(ledger: Ledger) -> Iterator[str]:
    """Check that loyalty points are awarded at most once per receipt.

    An EARN transaction that names no receipt counts as its own receipt.
    """
    awarded: dict[tuple[str, str], str] = {}
    for record in ledger.records:
        if record.type == Type.EARN and record.state in CHARGES:
            receipt = record.original_key or record.key
            first = awarded.setdefault((record.merchant, receipt), record.key)
            if first != record.key:
                yield f"points for receipt {receipt} were awarded by {first} and by {record.key}"


def _check_dcc_amounts(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Yield a message for each foreign-currency refund or the like that breaks the agreed terms.

    A follow-up must use the original payment's currency and rate, and those of one type must not
    add up to more than its amount.
    """
    sums: dict[tuple[str, int], int] = defaultdict(int)
    for record in ledger.records:
        original = by_key.get(record.original_key)
        if record.outcome != APPROVED or original is None or not original.card_rate:
            continue
        if record.type == Type.EARN:  # refers to a receipt, and moves no money on the card
            continue
        offer = original.card_currency, original.card_rate
        if (record.card_currency, record.card_rate) != offer:
            yield f"{record.key} is in {record.card_currency} at {record.card_rate}, not as offered"
        sums[original.key, record.type] += record.card_amount_minor
    for (key, kind), made in sums.items():
        agreed = by_key[key].card_amount_minor
        if made > agreed:
            yield f"{key}: {Type(kind).name} totals {made} in the card currency, above {agreed}"


def _check_balances(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Check that each balance equals the sum of its movements and was never negative.

    The balance that a record left is known only if no deleted record can have followed it.
    """
    running: dict[tuple[int, str], int] = defaultdict(int)
    for row in ledger.forward:
        if row.of == "account" and row.service in _STORED:
            running[row.service, row.card_token] = row.amount_minor
    settled = sorted(
        (record for record in ledger.records if record.service in _STORED and record.type),
        key=lambda record: record.rrn,
    )
    for record in settled:
        account = (record.service, record.card_token)
        running[account] += _balance_change(record, by_key)
        if ledger.horizon.precedes_deletions(record.settled_at_ms):
            continue
        if running[account] < 0:
            yield f"{record.key} left {running[account]} on {record.card_token}"
        if record.balance_minor is not None and record.balance_minor != running[account]:
            yield (
                f"{record.key} reported a balance of {record.balance_minor} on "
                f"{record.card_token}; the records add up to {running[account]}"
            )
    held = {
        (row.service, row.card_token): row.amount_minor
        for row in ledger.balances
        if row.service in _STORED
    }
    for account in sorted(running.keys() | held.keys()):
        if running.get(account, 0) != held.get(account, 0):
            yield (
                f"account {account[1]}: the records add up to {running.get(account, 0)}, "
                f"the ledger holds {held.get(account, 0)}"
            )


def _balance_change(record: Record, by_key: dict[str, Record]) -> int:
    """Return how much a record changed its account's balance; positive is a credit."""
    if _totals_delta(record, by_key) is None:
        return 0
    if record.type in _ADDS:
        return record.amount_minor
    if record.type in _TAKES:
        return -record.amount_minor
    if record.type == Type.REFUND:
        return record.amount_minor
    original = by_key[record.original_key]
    return record.amount_minor * (-1 if original.type in _ADDS else 1)


def _check_coupons(ledger: Ledger, by_key: dict[str, Record]) -> Iterator[str]:
    """Yield a message for each coupon redeemed twice, or stored with the wrong redemption key."""
    users: dict[str, str] = {}
    settled = sorted(
        (record for record in ledger.records if record.service == Service.COUPON and record.type),
        key=lambda record: record.rrn,
    )
    for record in settled:
        if _totals_delta(record, by_key) is None:
            continue
        if record.type == Type.REDEEM:
            if users.get(record.card_token):
                yield f"coupon {record.card_token} was redeemed twice, again by {record.key}"
            users[record.card_token] = record.key
        else:
            users[record.card_token] = ""
    for each in ledger.forward:
        if each.used_by:
            if users.get(each.card_token):
                yield f"coupon {each.card_token} was redeemed twice, once by {each.used_by}"
            users[each.card_token] = each.used_by
    held = {row.card_token: row.used_by for row in ledger.balances if row.service == Service.COUPON}
    for token in sorted(users.keys() | held.keys()):
        if users.get(token, "") != held.get(token, ""):
            yield (
                f"coupon {token}: used by {users.get(token, '')!r} says the log, by "
                f"{held.get(token, '')!r} says the ledger"
            )


def _add_totals(one: _Line, other: _Line) -> _Line:
    """Add two rows of transaction totals, column by column."""
    return (one[0] + other[0], one[1] + other[1], one[2] + other[2], one[3] + other[3])
