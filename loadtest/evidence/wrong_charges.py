"""Finds the payments of a user's own system that break a rule, for the checkers."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import starmap
from operator import attrgetter
from typing import Final, NamedTuple

from loadtest.client.history import History
from loadtest.evidence.charges import REPEAT, Balance, Charges, Kind, Listing, partition_calls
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
    compared = charges.compare(history)
    wrong = (e for e in compared.faults if e.kind in kinds and (e.excess < 0) == is_short)
    problems = history.scratch.sort(map(str, wrong), str)
    looked_at = sum((compared.due if is_short else compared.payments)[kind] for kind in kinds)
    if not (is_short or problems):
        _require_known_rows(charges.listing, is_about_sales=Kind.SALE in kinds)
    return Found(looked_at, tuple(problems[:_SHOWN_PAYMENTS]), len(problems))


def list_followed_up(
    history: History, charges: Charges, kind: Kind
) -> Iterator[tuple[str, int, list[Balance]]]:
    """Yield the id and amount of each original, with its booked refunds or captures."""
    compared = charges.compare(history)
    if not compared.payments[kind]:
        return
    follow_ups = (each for each in compared.balances if each.kind is kind and each.followed_up)
    by_original = history.scratch.partition(follow_ups, Balance, attrgetter("original_id"))
    for partition, calls in zip(by_original, partition_calls(history), strict=True):
        amounts = {e.id: e.amount for e in calls if e.kind is not kind and e.told != REPEAT}
        used: defaultdict[str, list[Balance]] = defaultdict(list)
        for each in partition:
            used[each.original_id].append(each)
        yield from ((id_, amounts.get(id_, 0), parts) for id_, parts in used.items())


def find_exceeded(history: History, charges: Charges, kind: Kind) -> Found:
    """Find the originals whose refunds, or captures, add up to more than their amount."""

    def describe(id_: str, amount: int, follow_ups: list[Balance]) -> str:
        parts = sorted(each.followed_up for each in follow_ups)
        listed = " + ".join(map(str, parts))
        return f"{id_}: {kind}s of {listed} exceed its {amount}" if sum(parts) > amount else ""

    texts = history.scratch.store(starmap(describe, list_followed_up(history, charges, kind)), str)
    if not (problems := history.scratch.sort(filter(None, texts), str)):
        _require_known_rows(charges.listing, is_about_sales=False)
    return Found(len(texts), tuple(problems[:_SHOWN_PAYMENTS]), len(problems))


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
            f"charges has gained rows without a payment of this run ({listing.unknown_charges:,}), "
            "which may be second charges; store payment.id with each booking, and list only the "
            "ids that start with the prefix, or else leave out other clients' rows"
        )


def advise_on_declines(kind: Kind) -> str:
    """Say what to do if the system has booked none of the refunds, or of the captures."""
    return (
        f"no {kind} was booked. If your system takes one only after settlement, raise settle_s, "
        f"which delays it by up to 10 s, or remove the method {kind} to test the rest"
    )
