"""Checks that closes, open totals, originals and balances equal the sum of the records.

Every sum is recomputed from the individual records, with an independent implementation of the
ledger's rules. Brought-forward rows stand for the deleted records. If the archive is known, each
ledger must also balance with those records themselves.

A transaction must have the same merchant as its original and its close. DCC amounts must match the
accepted offer, and points are awarded once per receipt. Without the archive, the balance in a
response from before the horizon is not checked, because a deleted record may have followed it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, starmap
from operator import attrgetter
from typing import Final

import msgspec

from loadtest.checkers import CheckResult
from loadtest.client.request import CardWrite, Type
from loadtest.client.scratch import Scratch
from loadtest.client.services import Service
from loadtest.evidence.ledger import (
    APPROVED,
    CHARGES,
    Balance,
    Closing,
    Evidence,
    Forward,
    Horizon,
    Ledger,
    Record,
    Total,
    group_equal,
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

_Place = tuple[str, int, int]
"""The terminal, service and close number of a row of totals."""

_Linked = tuple[Record, Record | None]
"""A record, and its original if the ledger has one."""

_TotalsRow = Closing | Total | Forward


class _Booking(msgspec.Struct, frozen=True, array_like=True):
    """What the record `key` has `moved` in the totals at `place`, and for which merchant."""

    place: _Place
    key: str
    merchant: str
    moved: _Line | None


def check(evidence: Evidence) -> CheckResult:
    """Check that each ledger's totals and balances equal the sum of its transactions."""
    problems: list[str] = []
    distinct: set[str] = set()
    looked_at = 0
    scratch = evidence.history.scratch
    for group in group_equal(evidence.in_sync_ledgers()):
        ledger = group[0]
        restored = ledger if evidence.archive is None else ledger.restore(evidence.archive)
        looked_at += len(restored.records) * len(group)
        found = _check_ledger(ledger, scratch)
        if evidence.archive is not None:
            more = (*_check_ledger(restored, scratch), *_check_archive(ledger, restored))
            found += [f"with its archive, {words}" for words in more]
        problems += [f"{each.name}: {words}" for each in group for words in found]
        distinct.update(found)
    notes = []
    if older := [each.name for each in evidence.in_sync_ledgers() if not _has_balances(each)]:
        notes.append(
            f"on {', '.join(older)}, the balance in each response was checked, but not the stored "
            "ones: upgrade these nodes, or run `kessai audit`"
        )
    return CheckResult(looked_at, tuple(problems), len(distinct), tuple(notes))


def _has_balances(ledger: Ledger) -> bool:
    """Whether an export has the rows of accounts and coupons."""
    return "balance" not in ledger.meta.unread_tables


def _check_ledger(ledger: Ledger, scratch: Scratch) -> list[str]:
    """Describe every sum of one ledger that is wrong.

    Each rule sees the rows partitioned by what it adds up: a close, an original or an account.
    """
    follow_ups = (record.original_key for record in ledger.records if record.original_key)
    originals = scratch.look_up(follow_ups, ((each.key, each) for each in ledger.records), Record)

    def linked() -> Iterator[_Linked]:
        """Yield each record with its original."""
        found = iter(originals)
        return ((each, next(found) if each.original_key else None) for each in ledger.records)

    bookings = scratch.partition(starmap(_to_booking, linked()), _Booking, lambda e: str(e.place))
    by_original = scratch.partition(
        (each for each in linked() if each[0].original_key or each[0].type == Type.EARN),
        _Linked,
        lambda each: each[0].original_key or each[0].key,
    )
    periods = (row for row in ledger.forward if row.of == "period")
    rows: Iterable[_TotalsRow] = chain(periods, ledger.closings, ledger.totals)
    totals = scratch.partition(rows, _TotalsRow, lambda row: str(_place(row)))
    accounts = _by_account(ledger, linked(), scratch)
    # Times do not always rise along the log, because an operator can set the ledger's time back.
    early = (e.index for e in ledger.records if ledger.horizon.precedes_deletions(e.settled_at_ms))
    complete_after = max(early, default=-1) if ledger.horizon.removed else -1
    checks = chain(
        map(_check_totals, bookings, totals, strict=True),
        (_check_refunds(each, ledger.horizon) for each in by_original),
        map(_check_cross_merchant, by_original),
        map(_check_close_merchants, bookings, _closing_merchants(ledger, scratch), strict=True),
        map(_check_points_per_receipt, by_original),
        map(_check_dcc_amounts, by_original),
        (_check_balances(*each, complete_after) for each in accounts),
        starmap(_check_coupons, accounts),
    )
    return list(chain.from_iterable(checks))


def _closing_merchants(
    ledger: Ledger, scratch: Scratch
) -> Sequence[Sequence[tuple[_Place, str | None]]]:
    """Return the merchant that closed each row of totals, if it is known, partitioned by place."""
    by_key = ((each.key, each.merchant) for each in ledger.records)
    merchants = scratch.look_up((row.close_key for row in ledger.closings), by_key, str)
    rows = zip(map(_place, ledger.closings), merchants, strict=True)
    return scratch.partition(rows, tuple[_Place, str | None], lambda each: str(each[0]))


def _by_account(
    ledger: Ledger, records: Iterable[_Linked], scratch: Scratch
) -> list[tuple[Sequence[_Linked], Sequence[Forward], Sequence[Balance] | None]]:
    """Partition the rows of accounts and coupons by token, with the oldest record first.

    The balances are None if the export lacks them.
    """
    services = _STORED | {Service.COUPON}
    relevant = (each for each in records if each[0].service in services and each[0].type)
    settled = scratch.sort(relevant, _Linked, lambda each: each[0].rrn)
    balances = scratch.partition(ledger.balances, Balance, attrgetter("card_token"))
    return list(
        zip(
            scratch.partition(settled, _Linked, lambda each: each[0].card_token),
            scratch.partition(ledger.forward, Forward, attrgetter("card_token")),
            balances if _has_balances(ledger) else [None] * len(balances),
            strict=True,
        )
    )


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


def _place(row: _TotalsRow) -> _Place:
    """Return what identifies a row of totals."""
    return row.terminal, row.service, row.close_number


def _line(row: _TotalsRow) -> _Line:
    """Return the sums of a row."""
    return row.count, row.captured_minor, row.voided_minor, row.refunded_minor


def _totals_delta(record: Record, original: Record | None) -> _Line | None:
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
    # A reversal of what was only authorised, never arrived or charged nothing takes nothing back.
    if record.type == Type.REVERSAL and not (amount and original and original.type in _CAPTURES):
        return None
    return (1, 0, amount, 0)


def _to_booking(record: Record, original: Record | None) -> _Booking:
    """Return what a record adds to which totals. An advice counts where its original does."""
    is_advice = record.type == Type.ADVICE
    terminal = (record.original_key if is_advice else record.key).partition(".")[0]
    booked = original if is_advice and original else record
    place = terminal, record.service, record.close_number
    return _Booking(place, record.key, booked.merchant, _totals_delta(record, original))


def _check_totals(bookings: Iterable[_Booking], rows: Sequence[_TotalsRow]) -> Iterator[str]:
    """Yield a message for each terminal's stored total that differs from its records' sum.

    Closed and open totals together must count each transaction exactly once.
    """
    forward = {_place(row): _line(row) for row in rows if isinstance(row, Forward)}
    totals = ((_place(row), _line(row)) for row in rows if not isinstance(row, Forward))
    sums: dict[_Place, _Line] = defaultdict(lambda: (0, 0, 0, 0), forward)
    for each in bookings:
        _, _, number = each.place
        if (each.moved is None) != (number == 0):
            yield f"{each.key} moved {'value' if each.moved else 'nothing'}, unlike its close"
        if each.moved is not None:
            sums[each.place] = _add_totals(sums[each.place], each.moved)
    held: dict[_Place, _Line] = {}
    for place, line in totals:
        if place in held:
            yield f"{place} is both open and closed, or closed twice"
        held[place] = line
    for place in sorted(sums.keys() | held.keys()):
        made, kept = sums.get(place, (0, 0, 0, 0)), held.get(place, (0, 0, 0, 0))
        if made != kept:
            terminal, service, number = place
            yield (
                f"{terminal}, {Service(service).name}, close {number}: the records add up to "
                f"{made}, the ledger holds {kept} (count, captured, voided, refunded)"
            )


def _check_refunds(records: Sequence[_Linked], horizon: Horizon) -> Iterator[str]:
    """Check that no payment is cancelled twice or refunded beyond its amount."""
    refunded: dict[str, int] = defaultdict(int)
    captured: dict[str, int] = defaultdict(int)
    undone: set[str] = set()
    reversals: set[str] = set()
    by_key = {original.key: original for _, original in records if original}
    for record, original in records:
        if record.outcome != APPROVED or not record.original_key or record.type == Type.EARN:
            continue
        # A reversal that found nothing to undo may outlive its original.
        is_left_behind = original is None and horizon.may_have_removed(record.original_key, 0)
        if record.type == Type.REVERSAL and (record.amount_minor or not is_left_behind):
            reversals.add(record.original_key)
        if record.type == Type.REFUND:
            refunded[record.original_key] += record.amount_minor
        elif record.type == Type.CAPTURE:
            captured[record.original_key] += record.amount_minor
        elif _totals_delta(record, original) is not None:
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


def _check_cross_merchant(records: Iterable[_Linked]) -> Iterator[str]:
    """Check that no merchant acts on another's payment unless its outcome is unknown (処理未了)."""
    unknown: set[str] = set()
    for record, original in sorted(records, key=lambda each: each[0].rrn):
        if record.outcome != APPROVED or original is None or record.type == Type.EARN:
            continue
        if record.merchant != original.merchant and record.original_key not in unknown:
            yield f"{record.key} of {record.merchant} acts on {original.key} of {original.merchant}"
        if record.type == Type.ADVICE:
            unknown.discard(record.original_key)
            if record.card_write == CardWrite.UNKNOWN:
                unknown.add(record.original_key)


def _check_close_merchants(
    bookings: Iterable[_Booking], closed_by: Iterable[tuple[_Place, str | None]]
) -> Iterator[str]:
    """Check that closed totals hold only transactions of the merchant that closed them."""
    merchants = dict(closed_by)
    for each in bookings:
        if merchants.get(each.place) not in (None, each.merchant):
            yield f"{each.key} of {each.merchant} was closed by {merchants[each.place]}"


def _check_points_per_receipt(records: Iterable[_Linked]) -> Iterator[str]:
    """Check that loyalty points are awarded at most once per receipt.

    An EARN transaction that names no receipt counts as its own receipt.
    """
    awarded: dict[tuple[str, str], str] = {}
    for record, _ in records:
        if record.type == Type.EARN and record.state in CHARGES:
            receipt = record.original_key or record.key
            first = awarded.setdefault((record.merchant, receipt), record.key)
            if first != record.key:
                yield f"points for receipt {receipt} were awarded by {first} and by {record.key}"


def _check_dcc_amounts(records: Iterable[_Linked]) -> Iterator[str]:
    """Yield a message for each foreign-currency refund or the like that breaks the agreed terms.

    A follow-up must use the original payment's currency and rate, and those of one type must not
    add up to more than its amount.
    """
    sums: dict[tuple[Record, int], int] = defaultdict(int)
    for record, original in records:
        if record.outcome != APPROVED or original is None or not original.card_rate:
            continue
        if record.type == Type.EARN:  # refers to a receipt, and moves no money on the card
            continue
        offer = original.card_currency, original.card_rate
        if (record.card_currency, record.card_rate) != offer:
            yield f"{record.key} is in {record.card_currency} at {record.card_rate}, not as offered"
        sums[original, record.type] += record.card_amount_minor
    for (original, kind), made in sums.items():
        key, agreed = original.key, original.card_amount_minor
        if made > agreed:
            yield f"{key}: {Type(kind).name} totals {made} in the card currency, above {agreed}"


def _check_balances(
    settled: Iterable[_Linked],
    forward: Iterable[Forward],
    balances: Iterable[Balance] | None,
    complete_after: int,
) -> Iterator[str]:
    """Check that each balance equals the sum of its movements and was never negative.

    The balance that a record left is known only if no deleted record can have followed it, which
    holds after the log index `complete_after`.
    """
    running: dict[tuple[int, str], int] = defaultdict(int)
    for row in forward:
        if row.of == "account" and row.service in _STORED:
            running[row.service, row.card_token] = row.amount_minor
    for record, original in settled:
        if record.service not in _STORED:
            continue
        account = (record.service, record.card_token)
        running[account] += _balance_change(record, original)
        if record.index <= complete_after:
            continue
        if running[account] < 0:
            yield f"{record.key} left {running[account]} on {record.card_token}"
        if record.balance_minor is not None and record.balance_minor != running[account]:
            yield (
                f"{record.key} reported a balance of {record.balance_minor} on "
                f"{record.card_token}; the records add up to {running[account]}"
            )
    if balances is None:
        return
    held = {
        (row.service, row.card_token): row.amount_minor
        for row in balances
        if row.service in _STORED
    }
    for account in sorted(running.keys() | held.keys()):
        made, kept = running.get(account, 0), held.get(account, 0)
        if made != kept:
            yield f"account {account[1]}: the records add up to {made}, the ledger holds {kept}"


def _balance_change(record: Record, original: Record | None) -> int:
    """Return how much a record changed its account's balance; positive is a credit."""
    if _totals_delta(record, original) is None:
        return 0
    if record.type in _ADDS or record.type == Type.REFUND:
        return record.amount_minor
    if record.type in _TAKES:
        return -record.amount_minor
    if original is None:
        raise KeyError(record.original_key)
    return record.amount_minor * (-1 if original.type in _ADDS else 1)


def _check_coupons(
    settled: Iterable[_Linked], forward: Iterable[Forward], balances: Iterable[Balance] | None
) -> Iterator[str]:
    """Yield a message for each coupon redeemed twice, or stored with the wrong redemption key."""
    users: dict[str, str] = {}
    for record, original in settled:
        if record.service != Service.COUPON or _totals_delta(record, original) is None:
            continue
        if record.type == Type.REDEEM:
            if users.get(record.card_token):
                yield f"coupon {record.card_token} was redeemed twice, again by {record.key}"
            users[record.card_token] = record.key
        else:
            users[record.card_token] = ""
    for each in forward:
        if each.used_by:
            if users.get(each.card_token):
                yield f"coupon {each.card_token} was redeemed twice, once by {each.used_by}"
            users[each.card_token] = each.used_by
    if balances is None:
        return
    held = {row.card_token: row.used_by for row in balances if row.service == Service.COUPON}
    for token in sorted(users.keys() | held.keys()):
        logged, kept = users.get(token, ""), held.get(token, "")
        if logged != kept:
            yield f"coupon {token}: used by {logged!r} says the log, by {kept!r} says the ledger"


def _add_totals(one: _Line, other: _Line) -> _Line:
    """Add two rows of transaction totals, column by column."""
    return (one[0] + other[0], one[1] + other[1], one[2] + other[2], one[3] + other[3])
