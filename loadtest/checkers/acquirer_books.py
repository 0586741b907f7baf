"""Checks that the acquirers' books agree with the ledger and with the terminals' responses.

Payments are compared by reference number (RRN), to the yen. An authorisation's hold counts as a
charge. `compare_books` is a pure function of the rows. The checker runs only if the topology has a
simulated acquirer, because a real one does not show its books.

A payment that its terminal voided or reversed is not expected to be charged. A charge from before
the horizon that has no record is compared only with the terminal's response. The result is unknown
if a test acquirer's books are missing, or if no acquirer approved a payment.
"""

import enum
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from loadtest.checkers import CheckResult
from loadtest.client.history import History, Reply, Result
from loadtest.client.request import Request, Type
from loadtest.client.scratch import Scratch
from loadtest.evidence.books import AcquirerBooks, BookEntry, responsible_acquirer
from loadtest.evidence.ledger import (
    APPROVED,
    CHARGES,
    EXPIRED,
    Evidence,
    Horizon,
    InsufficientEvidence,
    Ledger,
    OutboxMessage,
    Record,
    group_equal,
)

QUESTION: Final = (
    "Do the acquirers' books agree with the ledger and with what terminals were told?",
    "カード会社の帳簿は、元帳および端末への応答と一致するか",
)
HOW: Final = (
    "For each reference number, the amounts that the acquirer holds, has captured and has refunded "
    "are compared with each ledger and with the terminal's response. No message may still await "
    "an acquirer.",
    "照会番号ごとに、カード会社の与信額・売上額・返金額を、各元帳および端末への応答と 1 円単位で照"
    "合します。カード会社へ未送達の電文が残っていないことも確かめます。",
)
_ACCEPTED: Final = "00"
_AUTHORISED: Final = 1
_PAYMENTS: Final = (Type.SALE, Type.AUTHORISE)
_UNDOING: Final = (Type.VOID, Type.REVERSAL)
_ADVICES: Final = (Type.CAPTURE, Type.REFUND)


class Kind(enum.StrEnum):
    """The ways in which an acquirer's books can disagree with the cluster."""

    CHARGED_WITHOUT_SALE = "charged without a sale"
    CHARGED_AFTER_REVERSAL = "charged after its reversal"
    CHARGED_TWICE = "charged twice"
    SALE_WITHOUT_CHARGE = "sale without a charge"
    AMOUNTS_DIFFER = "amounts differ"
    APPROVAL_CODE_DIFFERS = "approval code differs"
    DECLINED_BUT_CHARGED = "declined at the terminal, but charged"
    APPROVED_BUT_NOT_CHARGED = "approved at the terminal, but not charged"
    UNDELIVERED = "still in an outbox"


WITHOUT_SALE: Final = frozenset({Kind.CHARGED_WITHOUT_SALE, Kind.CHARGED_AFTER_REVERSAL})
"""The kinds in which a customer pays for a payment of which the ledger charges nothing."""


@dataclass(frozen=True, slots=True)
class Discrepancy:
    """One disagreement about the payment `rrn`, worth `amount_minor` yen.

    `key` is the payment's idempotency key, or "" if neither a ledger nor a terminal knows the RRN.
    """

    kind: Kind
    acquirer: str
    rrn: str
    key: str
    amount_minor: int
    detail: str = ""

    def __str__(self) -> str:
        """Describe the disagreement in one line."""
        payment = f"{self.acquirer} {self.rrn}" + (f" ({self.key})" if self.key else "")
        detail = f"; {self.detail}" if self.detail else ""
        return f"{payment}: {self.kind}, {self.amount_minor:,} yen{detail}"


class _Position(NamedTuple):
    """The yen that one side has on record for a payment."""

    held: int = 0
    captured: int = 0
    refunded: int = 0

    @property
    def owed(self) -> int:
        """What the cardholder pays, or may still have to."""
        return self.held + self.captured - self.refunded

    def __str__(self) -> str:
        """List the three amounts."""
        return f"{self.held} held, {self.captured} captured, {self.refunded} refunded"


@dataclass(slots=True)
class _Account:
    """One payment in an acquirer's books. `charges` are the approvals that were not undone."""

    position: _Position = field(default_factory=_Position)
    charges: list[BookEntry] = field(default_factory=list)
    advices: Counter[tuple[str, str, int]] = field(default_factory=Counter)
    was_approved: bool = False
    was_told_to_undo: bool = False
    began_ms: float = math.inf  # Unix time

    def post(self, entry: BookEntry) -> None:
        """Apply the payment's next entry. Raises `KeyError` for an unknown type."""
        kind, (held, captured, refunded) = Type[entry.type], self.position
        if entry.processed_at is not None:
            self.began_ms = min(self.began_ms, entry.processed_at.timestamp() * 1000)
        self.was_told_to_undo |= kind in _UNDOING
        if entry.response_code != _ACCEPTED:
            return
        if kind in _UNDOING:
            self.position, self.charges = _Position(), []
            return
        if kind in _PAYMENTS:
            self.charges.append(entry)
            self.was_approved = True
        else:
            self.advices[entry.type, entry.rrn, entry.amount] += 1
        self.position = {
            Type.AUTHORISE: _Position(held + entry.amount, captured, refunded),
            Type.SALE: _Position(held, captured + entry.amount, refunded),
            # A capture releases one hold, so that of a duplicate stays.
            Type.CAPTURE: _Position(
                max(0, held - self.charges[0].amount) if self.charges else held,
                captured + entry.amount,
                refunded,
            ),
            Type.REFUND: _Position(held, captured, refunded + entry.amount),
        }[kind]


_Problem = tuple[Kind, int, str]
"""A discrepancy's kind, yen and detail."""

_Advice = tuple[str, str, int]
"""The type, RRN and yen of a capture or a refund."""

_Payment = tuple[Record, list[_Advice] | None]
"""The record of a sale or an authorisation, with its approved advices."""

_Response = tuple[Request, Result, Reply]
_Told = tuple[_Response, bool | None]
"""A response to a payment, and whether that payment has expired or a terminal has undone it."""


def applies_to(evidence: Evidence) -> bool:
    """Whether a cluster had an acquirer whose books can be checked."""
    return any(each.is_simulated for each in evidence.acquirers)


def check(evidence: Evidence) -> CheckResult:
    """Check the books of every simulated acquirer against each in-sync ledger and the history."""
    simulated = [each for each in evidence.acquirers if each.is_simulated]
    if unread := [each.name for each in simulated if each.entries is None]:
        raise InsufficientEvidence(f"the books of {', '.join(unread)} were not collected")
    found = find_discrepancies(evidence)
    approvals = {
        each.name: sum(
            account.was_approved
            for entries in _by_payment(each, evidence.history.scratch)
            for account in _post_entries(entries).values()
        )
        for each in simulated
    }
    notes = [f"{name} approved no payment" for name, count in approvals.items() if not count]
    notes += [
        f"{each.name} is a real acquirer, so its books were not checked: "
        "use `kessai acquirer reconcile`"
        for each in evidence.acquirers
        if not each.is_simulated
    ]
    if any(each.horizon.removed for each in evidence.restored_ledgers()):
        notes.append("payments that may have been archived were compared only with the responses")
    affected = len({(each.acquirer, each.rrn) for each in found})
    return CheckResult(sum(approvals.values()), tuple(map(str, found)), affected, tuple(notes))


def find_discrepancies(evidence: Evidence) -> list[Discrepancy]:
    """Return the distinct discrepancies of all in-sync ledgers. Raises `InsufficientEvidence`."""
    return list(
        dict.fromkeys(
            each
            for ledger, *_ in group_equal(evidence.restored_ledgers())
            for each in compare_books(evidence.acquirers, ledger, evidence.history)
        )
    )


def compare_books(
    acquirers: Sequence[AcquirerBooks], ledger: Ledger, history: History
) -> list[Discrepancy]:
    """Compare the acquirers' books with one ledger and the terminals' history.

    Of an acquirer without `entries`, only the undelivered messages are reported.
    """
    scratch = history.scratch
    books = {e.name: _by_payment(e, scratch) for e in acquirers if e.entries is not None}
    partitions = zip(
        scratch.partition(_payment_records(ledger, scratch), _Payment, lambda each: each[0].rrn),
        scratch.partition(_told(history, ledger), _Told, lambda each: each[0][2].rrn),
        scratch.partition(ledger.outbox, OutboxMessage, lambda e: e.original_rrn or e.rrn),
        strict=True,
    )
    found: list[Discrepancy] = []
    for number, (payments, responses, outbox) in enumerate(partitions):
        accounts = {name: _post_entries(entries[number]) for name, entries in books.items()}
        keys = {reply.rrn: reply.key for (_, _, reply), _ in responses}
        keys |= {each.rrn: each.key for each in outbox if not each.original_rrn}
        keys |= {each.rrn: each.key for each, _ in payments}
        for name, rrn, (kind, amount, detail) in chain(
            _compare_with_ledger(acquirers, accounts, payments, ledger.horizon),
            _compare_with_responses(acquirers, accounts, responses),
            _list_undelivered(outbox),
        ):
            found.append(Discrepancy(kind, name, rrn, keys.get(rrn, ""), amount, detail))
    return list(dict.fromkeys(found))


def _list_undelivered(outbox: Iterable[OutboxMessage]) -> Iterator[tuple[str, str, _Problem]]:
    """Yield the acquirer, RRN and problem of each message that still awaits its acquirer."""
    for each in outbox:
        held = f", held with code {each.held_code}" if each.held_code else ""
        problem = Kind.UNDELIVERED, each.amount_minor, f"{Type(each.type).name} {each.rrn}{held}"
        yield each.acquirer, each.original_rrn or each.rrn, problem


def _by_payment(books: AcquirerBooks, scratch: Scratch) -> Sequence[Sequence[BookEntry]]:
    """Partition an acquirer's entries by the RRN of their payment."""
    return scratch.partition(books.entries or (), BookEntry, attrgetter("payment_rrn"))


def _payment_records(ledger: Ledger, scratch: Scratch) -> Iterator[_Payment]:
    """Yield the record of each sale and authorisation, with its advices."""

    def advices() -> Iterator[tuple[str, list[_Advice]]]:
        """Yield the key of each payment that has advices, with them."""
        approved = (e for e in ledger.records if e.outcome == APPROVED and e.type in _ADVICES)
        for records in scratch.partition(approved, Record, attrgetter("original_key")):
            by_key: dict[str, list[_Advice]] = defaultdict(list)
            for each in records:
                by_key[each.original_key].append(
                    (Type(each.type).name, each.rrn, each.amount_minor)
                )
            yield from by_key.items()

    payments = scratch.store((each for each in ledger.records if each.type in _PAYMENTS), Record)
    found = scratch.look_up((each.key for each in payments), advices(), list[_Advice])
    return zip(payments, found, strict=True)


def _post_entries(entries: Iterable[BookEntry]) -> dict[str, _Account]:
    """Replay an acquirer's entries, and return the account of each payment by its RRN."""
    accounts: dict[str, _Account] = defaultdict(_Account)
    for entry in entries:
        accounts[entry.payment_rrn].post(entry)
    return dict(accounts)


def _compare_with_ledger(
    acquirers: Sequence[AcquirerBooks],
    accounts: dict[str, dict[str, _Account]],
    payments: Iterable[_Payment],
    horizon: Horizon,
) -> Iterator[tuple[str, str, _Problem]]:
    """Yield the acquirer, RRN and problem of each payment that the two sides record differently."""
    sales: dict[str, dict[str, _Payment]] = defaultdict(dict)
    for record, advices in payments:
        if record.outcome == APPROVED:
            # A record that names no acquirer may have been approved in the place of one.
            due = responsible_acquirer(acquirers, record.service, record.type, record.brand)
            sales[record.acquirer or due][record.rrn] = record, advices
    for name, by_rrn in accounts.items():
        for rrn in sorted(by_rrn.keys() | sales[name].keys()):
            account = by_rrn.get(rrn, _Account())
            sale, advices = sales[name].get(rrn, (None, None))
            if sale is None and horizon.precedes_deletions(account.began_ms):
                continue
            if problem := _compare_payment(account, sale, Counter(advices)):
                yield name, rrn, problem


def _ledger_position(sale: Record | None, account: _Account) -> _Position:
    """Return what the ledger charges for a payment. Before log format 7, an expired hold stays."""
    if sale is None or sale.state not in CHARGES | {EXPIRED}:
        return _Position()
    if sale.state == EXPIRED and account.was_told_to_undo:
        return _Position()
    if sale.state in (_AUTHORISED, EXPIRED):
        return _Position(held=sale.amount_minor)
    return _Position(0, sale.captured_minor, sale.refunded_minor)


def _compare_payment(
    account: _Account, sale: Record | None, advices: Counter[_Advice]
) -> _Problem | None:
    """Return the most serious difference between a payment's account and its approved record."""
    theirs, ours = account.position, _ledger_position(sale, account)
    sides = f"the acquirer has {theirs}, the ledger {ours}"
    if theirs.owed > 0 and not any(ours):
        is_late = account.was_told_to_undo and account.charges
        kind = Kind.CHARGED_AFTER_REVERSAL if is_late else Kind.CHARGED_WITHOUT_SALE
        return kind, theirs.owed, ""
    if len(account.charges) > 1:
        return Kind.CHARGED_TWICE, sum(each.amount for each in account.charges[1:]), sides
    if sale is not None and any(ours) and not account.charges:
        return Kind.SALE_WITHOUT_CHARGE, ours.owed, ""
    if theirs != ours:
        return Kind.AMOUNTS_DIFFER, abs(theirs.owed - ours.owed), sides
    if sale is None:
        return None
    if not account.was_approved:
        return Kind.SALE_WITHOUT_CHARGE, 0, "it was undone, but the acquirer never approved it"
    if account.advices != advices:
        unmatched = sorted((account.advices - advices) + (advices - account.advices))
        listed = ", ".join(f"{kind} {rrn} of {amount}" for kind, rrn, amount in unmatched)
        return Kind.AMOUNTS_DIFFER, 0, f"only one side has {listed}"
    return _compare_approval(account, sale.amount_minor, sale.approval_code, "the ledger")


def _compare_approval(account: _Account, amount: int, code: str, side: str) -> _Problem | None:
    """Compare the amount and approval code that `side` has with those of the standing charges."""
    if account.charges and all(each.amount != amount for each in account.charges):
        charged = account.charges[0].amount
        detail = f"the acquirer approved {charged}, {side} {amount}"
        return Kind.AMOUNTS_DIFFER, abs(charged - amount), detail
    if account.charges and all(each.approval_code != code for each in account.charges):
        detail = f"the acquirer has {account.charges[0].approval_code!r}, {side} {code!r}"
        return Kind.APPROVAL_CODE_DIFFERS, 0, detail
    return None


def _payment_responses(history: History) -> Iterator[_Response]:
    """Yield each approval and decline of a sale or an authorisation, with its request."""
    by_call = ((intent.ask, intent.request) for intent in history.intents)
    requests = history.scratch.look_up((line.ask for line in history.heard), by_call, Request)
    for line, request in zip(history.heard, requests, strict=True):
        is_decided = line.result in (Result.OK, Result.DECLINED)
        if request is not None and request.type in _PAYMENTS and is_decided and line.reply:
            yield request, line.result, line.reply


def _told(history: History, ledger: Ledger) -> Iterator[_Told]:
    """Yield each response to a payment, and whether the acquirer may have been told to undo it."""
    responses = history.scratch.store(_payment_responses(history), _Response)
    to_undo = chain(
        (each.request.original_key for each in history.intents if each.request.type in _UNDOING),
        (each.key for each in ledger.records if each.state == EXPIRED),
    )
    keys = (reply.key for _, _, reply in responses)
    found = history.scratch.look_up(keys, ((key, True) for key in to_undo), bool)
    return zip(responses, found, strict=True)


def _compare_with_responses(
    acquirers: Sequence[AcquirerBooks],
    accounts: dict[str, dict[str, _Account]],
    responses: Iterable[_Told],
) -> Iterator[tuple[str, str, _Problem]]:
    """Yield the acquirer, RRN and problem of each response that the books contradict."""
    for (request, result, reply), is_undone in responses:
        name = responsible_acquirer(acquirers, request.service, request.type, request.brand)
        if name not in accounts:
            continue
        account, amount = accounts[name].get(reply.rrn, _Account()), request.amount_minor
        if result is Result.DECLINED:
            if account.position.owed > 0:
                yield name, reply.rrn, (Kind.DECLINED_BUT_CHARGED, account.position.owed, "")
        elif not account.charges and not (account.was_approved and is_undone):
            yield name, reply.rrn, (Kind.APPROVED_BUT_NOT_CHARGED, amount, "")
        elif problem := _compare_approval(account, amount, reply.approval_code, "the terminal"):
            yield name, reply.rrn, problem
