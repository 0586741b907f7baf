"""Compares what an acquirer's file and the ledger say about one payment. No I/O.

Agreement needs proof. If the result depends on something that the file does not show, such as the
order of two rows, the payment is listed.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from deploy.inputs.values import quote
from deploy.reconciliation.merchants import merchant_key
from deploy.reconciliation.model import (
    APPROVED,
    PAYMENT_TYPES,
    UNDOING_TYPES,
    Category,
    FileRow,
    Finding,
    LedgerRow,
    Period,
    PreviousRow,
)
from deploy.reconciliation.times import (
    CLOCK_TOLERANCE_MS,
    DELAY_MAX_MS,
    Order,
    compare_times,
    compare_with_approval,
    select_latest,
)
from node.host_profile import DEFAULT_CODES, Codes
from node.ledger.services import NOT_OFFERED

_DETAILED_ROWS: Final = 6
_OUTAGE_MAX_MS: Final = 12 * 3_600_000

_Rows = Sequence[FileRow] | Sequence[LedgerRow]
_Verdict = tuple[Category, str]
"""A category, and a remark for people if the rows do not explain it."""


@dataclass(frozen=True, slots=True)
class FileTraits:
    """What is known of a whole file and its acquirer.

    `has_live_times` says that most payments have the same time in the file as in the ledger, so
    its times are not those of a later batch. Business dates before `horizon` are archived.
    `omits` has the rules of that name. If the previous file was given, `previous` is its period.
    If not, this file must have the late records of the `late_dates`.
    """

    codes: Codes = DEFAULT_CODES
    compares_merchants: bool = True
    is_chronological: bool = False
    has_live_times: bool = False
    period: Period = field(default_factory=Period)
    horizon: int = 0
    omits: Collection[str] = ()
    late_dates: Collection[int] = ()
    previous: Period | None = None


def compare_payment(
    rrn: str,
    file: Sequence[FileRow],
    ledger: Sequence[LedgerRow],
    traits: FileTraits,
    *,
    is_rrn_exact: bool = True,
) -> Finding | None:
    """Return the finding for one payment, or None if both sides agree.

    `ledger` has all of the payment's rows, also those of other days.
    """
    payment = _Payment(rrn, file, ledger, traits)
    verdict = payment.classify()
    if traits.horizon and not ledger and _may_be_archived(file, traits):
        verdict = Category.MAY_BE_ARCHIVED, ""
    if verdict is None:
        return None
    charges = payment.standing or payment.booked
    if verdict[0] is Category.UNCLEAR_TIME:  # what is charged in the worse case
        charges = [row for row in charges if row.type not in UNDOING_TYPES]
    amounts = sum_charges(charges), sum_charges(payment.expected)
    return _build_finding(verdict, rrn, is_rrn_exact, file, ledger, amounts)


def _may_be_archived(file: Sequence[FileRow], traits: FileTraits) -> bool:
    """Whether rows without a ledger record may belong to a payment before the horizon.

    Only the payment's own row shows its date. An undated one may be late by a day.
    """
    return all(
        (row.business_date or traits.period.first_date - 1) < traits.horizon
        for row in file
        if row.type in PAYMENT_TYPES
    )


def compare_unknown_number(
    number: str, file: Sequence[FileRow], traits: FileTraits
) -> Iterator[tuple[Finding | None, Sequence[FileRow]]]:
    """Compare the rows whose payment is a spreadsheet's number that no RRN in the ledger gives.

    Yields each result with its rows. If several payments share the number, their follow-ups cannot
    be told apart.
    """
    booked = [row for row in file if row.code == APPROVED]
    payments = sum(row.type in PAYMENT_TYPES for row in booked)
    if payments <= 1:
        yield compare_payment(number, file, [], traits, is_rrn_exact=False), file
        return
    for row in file:
        if payments == len(booked):
            yield compare_payment(number, [row], [], traits, is_rrn_exact=False), [row]
        else:
            yield report_unclear_row(number, row), [row]


def report_unclear_row(rrn: str, row: FileRow) -> Finding | None:
    """Return the finding for a row whose RRN has several readings, unless it moved no money.

    A declined follow-up is listed too, because the ledger may count on it.
    """
    if row.code != APPROVED and row.type in PAYMENT_TYPES:
        return None
    amounts = sum_charges([row] if row.code == APPROVED else []), 0
    return _build_finding((Category.UNCLEAR_RRN, ""), rrn, False, [row], [], amounts)


def sum_charges(rows: _Rows) -> int:
    """Return what the rows of one payment charge. A capture takes the place of its authorisation.

    The sum is negative if they give back a charge that is not among them.
    """
    sums = _sum_by_type(rows)
    charged = sums["CAPTURE"] or sums["SALE"] + sums["AUTHORISE"]
    if undone := [row.amount for row in rows if row.type in UNDOING_TYPES]:
        return 0 if charged else -max(undone)
    return charged - sums["REFUND"]


class _Payment:
    """Both sides of one payment.

    `booked` are the file's rows that took effect, and `standing` those of them that no void or
    reversal is known to undo. `expected` are the ledger's records that this file must have.
    """

    def __init__(
        self, rrn: str, file: Sequence[FileRow], ledger: Sequence[LedgerRow], traits: FileTraits
    ) -> None:
        self._rrn, self._file, self._ledger, self._traits = rrn, file, ledger, traits
        self.booked = [row for row in file if row.code == APPROVED]
        self._undoing = [row for row in self.booked if row.type in UNDOING_TYPES]
        self._approved = [row for row in ledger if row.code == APPROVED]
        if all(row.type == "REVERSAL" and row.is_unsent for row in self._approved):
            self._approved = []  # it came before its payment, which was then never executed (C7)
        self._queued = [row for row in ledger if not row.code and not row.is_dismissed]
        self.standing, self._is_order_known = self._find_standing_rows()
        in_file = {(row.rrn, row.type) for row in self.booked}
        self._dismissed = [row for row in ledger if row.is_dismissed and row.is_covered]
        waiting = {(row.rrn, row.type) for row in (*self._queued, *self._dismissed)} - in_file
        in_file.update((row.rrn, row.type) for row in file if self._is_refusal(row))
        omitted = self._find_omitted_types() if traits.omits else ()
        self.expected = [
            row
            for row in self._approved
            if ((row.is_covered and row.type not in omitted) or (row.rrn, row.type) in in_file)
            and (row.rrn, row.type) not in waiting
        ]

    def classify(self) -> _Verdict | None:
        """Return the first reason to list the payment, or None."""
        if category := self._compare_money():
            is_unsent = any(row.is_unsent for row in self.expected)
            if category is Category.ONLY_LEDGER and is_unsent:
                return Category.NEVER_SENT, ""
            return category, ""
        return (
            self._check_order()
            or self._check_merchants()
            or self._check_charge_time()
            or self._check_messages()
            or self._check_other_periods()
        )

    def _find_omitted_types(self) -> set[str]:
        """Return the types of this payment's records that a clearing file need not have.

        A void may be absent only together with all that it undoes.
        """
        omits = self._traits.omits
        omitted = {"AUTHORISE"} if "authorisations" in omits else set()
        charges = [row for row in self._approved if row.type not in omitted | UNDOING_TYPES]
        is_voided = any(row.type in UNDOING_TYPES and row.is_covered for row in self._approved)
        if is_voided and not self.booked:
            is_unbooked = "voided" in omits and all(map(self._is_in_given_files, charges))
            if is_unbooked or not charges:
                return {row.type for row in self._approved}
        return omitted

    def _is_in_given_files(self, record: LedgerRow) -> bool:
        """Whether a record belongs to the period of this file or of the previous one."""
        if record.is_covered or not (previous := self._traits.previous):
            return record.is_covered
        day = record.business_date
        return previous.overlaps(day, day, record.at_ms, record.at_ms)

    def _is_refusal(self, row: FileRow) -> bool:
        """Whether a row says that its message had no effect, and does not merely answer a copy."""
        codes = self._traits.codes
        if row.code == APPROVED or row.code in codes.duplicate:
            return False
        return row.type not in PAYMENT_TYPES or row.code not in (*codes.uncertain, *codes.repeat)

    def _find_standing_rows(self) -> tuple[list[FileRow], bool]:
        """Return the rows that follow every void and reversal, and whether that is known of all."""
        if not self._undoing:
            return self.booked, True
        standing, is_known = [], True
        is_chronological = self._traits.is_chronological
        latest = select_latest(self._undoing)
        copies = Counter((row.rrn, row.type) for row in self.booked)
        for row in self.booked:
            if row.type in UNDOING_TYPES:
                continue
            orders = {
                compare_times(row, each, is_chronological=is_chronological) for each in latest
            }
            if orders == {Order.AFTER}:
                standing.append(row)
            elif Order.BEFORE not in orders:
                is_known &= copies[row.rrn, row.type] == 1 and self._was_answered_first(row)
        return standing, is_known

    def _was_answered_first(self, row: FileRow) -> bool:
        """Whether Kessai had the acquirer's response to a row before it sent what undoes it.

        Only its own reversal of an unanswered payment can overtake that payment.
        """
        if row.type not in PAYMENT_TYPES:
            return True
        if self._approved:  # in another period's file, the row may be a second charge
            return any(each.is_covered and each.type == row.type for each in self._approved)
        if self._ledger:
            return row.is_conditional and any(each.code == NOT_OFFERED for each in self._ledger)
        return any(each.rrn != self._rrn for each in self._undoing)

    def _compare_money(self) -> Category | None:
        """Return the difference between what the two sides have charged, or None."""
        amounts = {
            (row.rrn, row.type): row.amount for row in self._ledger if row.code in ("", APPROVED)
        }
        if any(amounts.get((row.rrn, row.type), row.amount) != row.amount for row in self.booked):
            return Category.AMOUNT_DIFFERS
        is_undone = any(row.type in UNDOING_TYPES or row.is_expired for row in self._approved)
        if self._undoing and not self.standing:
            is_sold = self._approved and not is_undone
            return Category.ONLY_ACQUIRER if is_sold else self._compare_undone()
        if not self._approved or (is_undone and self._undoing):
            return self._compare_unsold()
        if len({(row.rrn, row.type) for row in self.standing}) < len(self.standing):
            return Category.DUPLICATE
        return _compare_sums(self.standing, self.expected)

    def _compare_undone(self) -> Category | None:
        """Compare a payment that the file voids or reverses, and that is no sale in the ledger."""
        distinct = {
            (row.rrn, row.type): row for row in self.booked if row.type not in UNDOING_TYPES
        }
        charges = list(distinct.values())
        if not charges and not self._ledger:
            return Category.ONLY_ACQUIRER
        copies = Counter((row.rrn, row.type) for row in self.booked)
        if self._is_credited_twice() or any(copies[each] > len(self._undoing) for each in distinct):
            return Category.DUPLICATE
        returned = max(row.amount for row in self._undoing)
        if returned < sum_charges(charges):
            return Category.AMOUNT_DIFFERS
        if self._approved:
            # The file may give a void another RRN, under which its amount was not compared.
            is_recorded = any(row.type in UNDOING_TYPES for row in self._approved)
            if is_recorded and returned not in {row.amount for row in self._approved}:
                return Category.AMOUNT_DIFFERS
            undone = [row for row in self.expected if row.type not in UNDOING_TYPES]
            return _compare_sums(charges, undone)
        # A reversal has the amount that was asked for, and a partial approval has less.
        is_too_much = charges and returned > max(row.amount for row in charges)
        is_partial = any(row.is_conditional for row in charges)
        return Category.AMOUNT_DIFFERS if is_too_much and not is_partial else None

    def _is_credited_twice(self) -> bool:
        """Whether the file has more voids and reversals than the ledger can have sent.

        Kessai repeats its own reversal on purpose. It has the RRN of a declined or expired payment.
        """
        is_sold = any(row.type in PAYMENT_TYPES and not row.is_expired for row in self._approved)
        booked = [row.rrn for row in self._undoing if is_sold or row.rrn != self._rrn]
        recorded = sum(row.type in UNDOING_TYPES for row in self._approved)
        return len(booked) > max(recorded, 1) or len(set(booked)) < len(booked)

    def _compare_unsold(self) -> Category | None:
        standing, unanswered = self.standing, {row.type for row in self._queued}
        if not standing or not unanswered.isdisjoint(UNDOING_TYPES):
            return None
        if unanswered:  # it is pending
            is_repeated = len({(row.rrn, row.type) for row in standing}) < len(standing)
            return Category.DUPLICATE if is_repeated else None
        is_charged = sum_charges(standing) > 0
        return Category.CHARGED_WITHOUT_SALE if is_charged else Category.ONLY_ACQUIRER

    def _check_order(self) -> _Verdict | None:
        """List a charge that may have followed its reversal, unless another reversal is queued."""
        if self._is_order_known or any(row.type in UNDOING_TYPES for row in self._queued):
            return None
        return Category.UNCLEAR_TIME, "the charge stands if it came after its reversal"

    def _check_merchants(self) -> _Verdict | None:
        if not self._traits.compares_merchants or not self._ledger:
            return None
        ours = self._ledger[0].merchant
        for row in self.booked:
            if row.merchant in ("", ours):
                continue
            if merchant_key(row.merchant) not in {merchant_key(e.merchant) for e in self._ledger}:
                remark = f"booked for {quote(row.merchant)}, not {quote(ours)}"
                return Category.MERCHANT_DIFFERS, remark
        return None

    def _check_charge_time(self) -> _Verdict | None:
        """List a charge that is not the one which the ledger approved, because it came later."""
        record = next((row for row in self._approved if row.type in PAYMENT_TYPES), None)
        if record is None or (record.is_covered and not self._traits.has_live_times):
            return None
        tolerance_ms = DELAY_MAX_MS if record.is_covered else CLOCK_TOLERANCE_MS
        for row in self.standing:
            if row.type not in PAYMENT_TYPES or isinstance(row, PreviousRow):
                continue
            order = compare_with_approval(row, record.at_ms, tolerance_ms)
            if order is Order.AFTER:
                late_s = ((row.processed_ms or 0) - record.at_ms) // 1000
                remark = f"charged {late_s:,} s after its approval, so an earlier file may have it"
                return Category.DUPLICATE, remark
            if order is Order.UNKNOWN and not self._is_in_given_files(record):
                return Category.UNCLEAR_TIME, "a second charge, if another file has it too"
        return None

    def _check_other_periods(self) -> _Verdict | None:
        """List a message of another period that was either delivered late or booked again.

        That is one from before the previous file, or a follow-up booked long after its record.
        One that an outage may have delayed is left open, because the previous file decides it.
        """
        others = {(e.rrn, e.type): e for e in self._approved if not self._is_in_given_files(e)}
        previous = self._traits.previous
        verdict = None
        for row in self.booked:
            if (record := others.get((row.rrn, row.type))) is None:
                continue
            is_older = previous and previous.starts_after(record.business_date, record.at_ms)
            is_delayed = compare_with_approval(row, record.at_ms, CLOCK_TOLERANCE_MS) is Order.AFTER
            if is_older or (is_delayed and row.type not in PAYMENT_TYPES):
                remark = f"a second {row.type}, if another file has it too"
                lag_ms = (row.processed_ms or 0) - record.at_ms
                if previous or lag_ms > _OUTAGE_MAX_MS:
                    return Category.UNCLEAR_TIME, remark
                verdict = Category.AT_CUT_OFF, remark
        return verdict

    def _check_messages(self) -> _Verdict | None:
        """List a payment with a message that the acquirer has not accepted."""
        if any(row.held_code for row in self._queued):
            return Category.HELD, ""
        if self._dismissed:
            return Category.DISMISSED, ""
        if self._queued:
            return Category.NOT_DELIVERED, ""
        # The ledger has no record of Kessai's own reversal.
        codes = self._traits.codes
        results = {e.code for e in self._file if e.type in UNDOING_TYPES and e.rrn == self._rrn}
        if results and results.isdisjoint((APPROVED, *codes.nothing_to_reverse, *codes.duplicate)):
            return Category.ONLY_LEDGER, "the reversal was rejected, so an earlier charge may stand"
        return None


def _compare_sums(theirs: _Rows, ours: _Rows) -> Category | None:
    """Compare by type and not by RRN: a terminal may repeat a lost follow-up under a new RRN."""
    their_sums, our_sums = _sum_by_type(theirs), _sum_by_type(ours)
    if their_sums.items() == our_sums.items() or their_sums == our_sums:  # the first is faster
        return None
    if their_sums > our_sums:
        return Category.ONLY_ACQUIRER
    return Category.ONLY_LEDGER if their_sums < our_sums else Category.AMOUNT_DIFFERS


def _sum_by_type(rows: _Rows) -> Counter[str]:
    sums: Counter[str] = Counter()
    for row in rows:
        sums[row.type] += row.amount
    return sums


def _build_finding(
    verdict: _Verdict,
    rrn: str,
    is_rrn_exact: bool,
    file: Sequence[FileRow],
    ledger: Sequence[LedgerRow],
    amounts: tuple[int, int],
) -> Finding:
    """Describe a listed payment, with the rows that each side has and what they charge."""
    category, remark = verdict
    first = ledger[0] if ledger else file[0]
    queued = {(row.rrn, row.type) for row in ledger if not row.code}
    ours = [row for row in ledger if not row.code or (row.rrn, row.type) not in queued]
    sides = {
        "acquirer": [f"{_describe_row(row)} ({_describe_line(row)})" for row in file],
        "ledger": [_describe_row(row) + ("" if row.is_covered else " (other day)") for row in ours],
    }
    if category is Category.UNCLEAR_RRN:
        del sides["ledger"]
    parts = [f"{side}: {_join_rows(rows)}" for side, rows in sides.items()]
    acquirer_minor, ledger_minor = amounts
    return Finding(
        category=category,
        rrn=rrn,
        is_rrn_exact=is_rrn_exact,
        acquirer_minor=acquirer_minor,
        ledger_minor=ledger_minor,
        merchant=first.merchant,
        terminal=first.terminal,
        business_date=first.business_date,
        key=ledger[0].key if ledger else "",
        line=next((row.line for row in file if not isinstance(row, PreviousRow)), 0),
        detail="; ".join([*parts, remark] if remark else parts),
    )


def _describe_line(row: FileRow) -> str:
    suffix = " of the previous file" if isinstance(row, PreviousRow) else ""
    return f"line {row.line}{suffix}"


def _describe_row(row: FileRow | LedgerRow) -> str:
    """Describe a row by its type and amount, and its result unless that is an approval."""
    if row.code:
        result = "" if row.code == APPROVED else f" declined with {row.code}"
    elif isinstance(row, LedgerRow) and row.held_code:
        result = f" {'dismissed' if row.is_dismissed else 'held'} after code {row.held_code}"
    else:
        result = " pending" if row.type in PAYMENT_TYPES else " queued"
    amount = f" {row.amount:,}" if row.amount or not result else ""  # the ledger's declines have 0
    return f"{row.type}{amount}{result}"


def _join_rows(rows: Sequence[str]) -> str:
    more = [f"{len(rows) - _DETAILED_ROWS:,} more"] if len(rows) > _DETAILED_ROWS else []
    return " + ".join([*rows[:_DETAILED_ROWS], *more]) or "nothing"
