"""Finds the payments of a user's own system that break a rule, for the checkers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from loadtest.client.history import History
from loadtest.evidence.charges import Balance, Charges, Kind, Listing
from loadtest.evidence.ledger import ChargesNotListed

_SHOWN_PAYMENTS: Final = 100


class Found(NamedTuple):
    """How many payments a rule was applied to, the first that break it, and their number."""

    looked_at: int
    problems: tuple[str, ...]
    affected: int


def find_wrong(
    history: History, charges: Charges, kinds: Collection[Kind], *, is_short: bool
) -> Found:
    """Find the payments of some kinds for which too little was booked, or else too much."""
    problems = _FirstProblems()
    compared = charges.compare(history)
    for fault in compared.faults:
        if fault.kind in kinds and (fault.excess < 0) == is_short:
            problems.add(str(fault))
    looked_at = sum((compared.due if is_short else compared.payments)[kind] for kind in kinds)
    if not (is_short or problems.count):
        _require_known_rows(charges.listing, is_about_sales=Kind.SALE in kinds)
    return Found(looked_at, problems.first, problems.count)


def list_followed_up(
    history: History, charges: Charges, kind: Kind
) -> Iterator[tuple[str, int, list[Balance]]]:
    """Yield the id and amount of each original, with its booked refunds or captures."""
    compared = charges.compare(history)
    if not compared.payments[kind]:
        return
    scratch, balances = history.scratch, compared.balances
    follow_ups = (each for each in balances if each.kind is kind and each.followed_up)
    originals = ((each.id, each.amount) for each in balances if each.kind is not kind)
    for partition, pairs in zip(
        scratch.partition(follow_ups, Balance, attrgetter("original_id")),
        scratch.partition(originals, tuple[str, int], itemgetter(0)),
        strict=True,
    ):
        amounts = dict(pairs)
        used: defaultdict[str, list[Balance]] = defaultdict(list)
        for each in partition:
            used[each.original_id].append(each)
        yield from ((id_, amounts.get(id_, 0), parts) for id_, parts in used.items())


def find_exceeded(history: History, charges: Charges, kind: Kind) -> Found:
    """Find the originals whose refunds, or captures, add up to more than their amount."""
    problems = _FirstProblems()
    looked_at = 0
    for id_, amount, follow_ups in list_followed_up(history, charges, kind):
        looked_at += 1
        parts = sorted(each.followed_up for each in follow_ups)
        if sum(parts) > amount:
            listed = " + ".join(map(str, parts))
            problems.add(f"{id_}: {kind}s of {listed} exceed its {amount}")
    if not problems.count:
        _require_known_rows(charges.listing, is_about_sales=False)
    return Found(looked_at, problems.first, problems.count)


def _require_known_rows(listing: Listing, *, is_about_sales: bool) -> None:
    """Raise `ChargesNotListed` if rows that name no payment may be a second booking for one."""
    # Format 8 has only `unseen`, and applies it only to sales.
    if listing.unseen and (is_about_sales or listing.unknown_charges):
        raise ChargesNotListed(
            f"charges lists references, and {listing.unseen:,} unanswered attempts have none; "
            "store payment.id with each booking, and list that"
        )
    if listing.unknown_charges:
        raise ChargesNotListed(
            f"charges has gained {listing.unknown_charges:,} rows that name none of the payments, "
            "but have their amounts, and so may be second charges; store payment.id with each "
            "booking, and list only the ids that start with the prefix"
        )


def advise_on_declines(kind: Kind) -> str:
    """Say what to do if the system has booked none of the refunds, or of the captures."""
    return (
        f"no {kind} was booked. If your system takes one only after settlement, raise settle_s, "
        f"which delays it by up to 10 s, or remove the method {kind} to test the rest"
    )


class _FirstProblems:
    """Counts problems, and keeps the first by id, so that memory stays bounded."""

    def __init__(self) -> None:
        self.count = 0
        self._first: list[str] = []

    def add(self, problem: str) -> None:
        self.count += 1
        self._first.append(problem)
        if len(self._first) >= 2 * _SHOWN_PAYMENTS:
            self._first = list(self.first)

    @property
    def first(self) -> tuple[str, ...]:
        return tuple(sorted(self._first)[:_SHOWN_PAYMENTS])
