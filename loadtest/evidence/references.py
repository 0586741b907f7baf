"""Finds references that a user's own system gave to more than one sale.

A migration that forgets a sequence does that. A refund by reference can then reach the wrong sale.
"""

import math
from collections.abc import Container
from itertools import chain
from operator import itemgetter
from typing import NamedTuple

from deploy.plurals import count_of
from loadtest.client.history import History
from loadtest.evidence.charges import REPEAT, Kind, partition_calls


class SharedReferences(NamedTuple):
    """How many `sales` got a reference that was in use, and when the first did."""

    sales: int = 0
    since_s: float | None = None

    def describe(self) -> str:
        """Say how many there are, and since when."""
        return (
            f"{count_of(self.sales, 'sale')} got a reference that an earlier payment had, the "
            f"first {self.since_s:,.1f} s after the load began"
        )


def find_shared_references(history: History, earlier: Container[str]) -> SharedReferences:
    """Compare the sales' references with each other, and with those from `earlier` runs."""
    rows = (
        (each.references[0], each.told_ms or each.sent_ms or 0.0)
        for each in chain.from_iterable(partition_calls(history))
        if each.references and each.kind is Kind.SALE and each.told != REPEAT
    )
    sales, first_ms = 0, math.inf
    for partition in history.scratch.partition(rows, tuple[str, float], itemgetter(0)):
        previous = ""
        for reference, heard_ms in sorted(partition):
            if reference == previous or reference in earlier:
                sales += 1
                first_ms = min(first_ms, heard_ms)
            previous = reference
    began_ms = min((mark.at_ms for mark in history.marks), default=0.0)
    return SharedReferences(sales, round((first_ms - began_ms) / 1000, 1) if sales else None)
