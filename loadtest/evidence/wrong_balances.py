"""Compares the balances and totals of a user's own system with its charges.

A payment whose charge is wrong counts with either amount, the one due or the one booked. So it is
not reported a second time, and each expectation is a range.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from loadtest.client.history import History
from loadtest.evidence.accounts import WORKERS_TRIAL, Opening, Reading
from loadtest.evidence.charges import Balance, Charges, Kind, Listing
from loadtest.evidence.ledger import ChargesNotListed
from loadtest.evidence.wrong_charges import Found


@dataclass(slots=True)
class _Spent:
    """The least and the most that payments have charged, what they hold, and what sales asked."""

    least: int = 0
    most: int = 0
    held: int = 0
    asked: int = 0
    has_paid: bool = False


@dataclass(slots=True)
class Spending:
    """What a run had spent at one list of its charges, from each account and in all."""

    accounts: defaultdict[str, _Spent] = field(default_factory=lambda: defaultdict(_Spent))
    total: _Spent = field(default_factory=_Spent)

    def list_wrong_balances(self, opening: Opening, reading: Reading) -> dict[str, str]:
        """Describe each account whose balance does not match its charges."""
        wrong = {}
        for account in opening.accounts:
            spent, balance = self.accounts[account.name], reading.balances[account.name]
            least = account.opening - spent.most - spent.held
            most = account.opening - spent.least
            if not least <= balance <= most:
                wrong[account.name] = (
                    f"it opened with {account.opening:,} and was charged "
                    f"{_describe(spent.least, spent.most)}, so its balance should be "
                    f"{_describe(least, most)}, but is {balance:,}"
                )
        return wrong

    def list_wrong_totals(self, opening: Opening, reading: Reading) -> dict[str, str]:
        """Describe each total that has not moved by the net charges."""
        least, most = self.total.least, self.total.most
        moves = {
            name: reading.totals.get(name, 0) - opening.totals.get(name, 0) - reading.other_trials
            for name in opening.totals | reading.totals
        }
        return {
            name: f"it moved by {moved:,}, but the net charges are {_describe(least, most)}"
            for name, moved in moves.items()
            if not least <= moved <= most
        }


def add_up(history: History, balances: Iterable[Balance], until_ms: float = math.inf) -> Spending:
    """Add up the payments that had been sent by a time."""
    spending = Spending()
    holds: Counter[tuple[str, str]] = Counter()
    for each in balances:
        if (each.sent_ms or 0.0) > until_ms:
            continue
        amounts = [sum(each.booked), each.due]
        if each.is_approved_twice:
            amounts.append(each.due * len(each.references))
        if each.told_ms is None or each.told_ms > until_ms:
            signs = {Kind.REFUND: -1, Kind.AUTHORISATION: 0}
            amounts += 0, signs.get(each.kind, 1) * each.amount
        for spent in (spending.accounts[each.account], spending.total):
            spent.least += min(amounts)
            spent.most += max(amounts)
            spent.has_paid |= bool(each.booked)
            spent.asked += each.amount if each.kind is Kind.SALE else 0
        if each.account and each.kind is Kind.AUTHORISATION and not each.is_declined:
            holds[each.account, each.id] += each.amount
        elif each.account and each.kind is Kind.CAPTURE:
            holds[each.account, each.original_id] -= min(amounts)
    for (account, _), amount in holds.items():
        spending.accounts[account].held += max(0, amount)  # an excess frees no other hold
    trials = (mark.name.partition(WORKERS_TRIAL) for mark in history.marks)
    of_workers = sum(int(amount) for before, found, amount in trials if found and not before)
    spending.total.least += of_workers
    spending.total.most += of_workers
    return spending


def find_overdrawn(history: History, charges: Charges) -> Found:
    """Find the overdrawn accounts, among those that paid once and were asked for too much."""
    spending = add_up(history, charges.compare(history).balances)
    pairs = ((each, spending.accounts[each.name]) for each in charges.opening.accounts)
    tried = [(e, spent) for e, spent in pairs if spent.has_paid and spent.asked > e.opening]
    problems = {
        each.name: f"it opened with {each.opening:,}, and was charged {spent.least:,}"
        for each, spent in tried
        if spent.least > each.opening
    }
    return _to_found(len(tried), problems)


def find_wrong_balances(history: History, charges: Charges) -> Found:
    """Find the accounts that had a wrong balance at any list. Raises `ChargesNotListed`."""
    problems: dict[str, str] = {}
    used: set[str] = set()
    for when, spending, reading in _list_readings(history, charges):
        used.update(name for name, spent in spending.accounts.items() if spent.has_paid)
        for name, text in spending.list_wrong_balances(charges.opening, reading).items():
            problems.setdefault(name, when + text)
    _require_readings(charges, problems)
    names = {account.name for account in charges.opening.accounts}
    return _to_found(len(names & used | problems.keys()), problems)


def find_wrong_totals(history: History, charges: Charges) -> Found:
    """Find the totals that were wrong at any list. Raises `ChargesNotListed`."""
    problems: dict[str, str] = {}
    has_charged = False
    for when, spending, reading in _list_readings(history, charges):
        has_charged |= spending.total.has_paid
        for name, text in spending.list_wrong_totals(charges.opening, reading).items():
            problems.setdefault(name, when + text)
    _require_readings(charges, problems)
    return _to_found(
        len(charges.opening.totals | problems) if has_charged else len(problems), problems
    )


def _list_readings(history: History, charges: Charges) -> Iterator[tuple[str, Spending, Reading]]:
    """Yield each reading that succeeded, with words for its time and what had been spent then."""
    *earlier, last = charges.readings
    lists = zip(charges.listing.checkpoints, charges.earlier, earlier, strict=True)
    for checkpoint, bookings, reading in lists:
        if not reading.problem:
            then = Charges(Listing(repeated=checkpoint.repeated), bookings).compare(history)
            when = f"after command {checkpoint.commands}, "
            yield when, add_up(history, then.balances, checkpoint.until_ms), reading
    if not last.problem:
        yield "", add_up(history, charges.compare(history).balances), last


def _require_readings(charges: Charges, problems: dict[str, str]) -> None:
    """Raise `ChargesNotListed` if a reading is missing, unless another already shows a fault."""
    for reading in charges.readings:
        if reading.problem and not problems:
            raise ChargesNotListed(reading.problem)


def _to_found(looked_at: int, problems: dict[str, str]) -> Found:
    texts = tuple(f"{name}: {text}" for name, text in sorted(problems.items()))
    return Found(looked_at, texts, len(texts))


def _describe(least: int, most: int) -> str:
    return f"{least:,}" if least == most else f"{least:,} to {most:,}"
