"""Finds the stretches of a run in which more sales failed than chance explains.

A sale is known here only by its position among all sales, in the order in which they were due.

A fixed rule such as "over after 100 good sales" goes wrong both ways. Stray errors chain into an
outage, or lengthen a real one, while a dead shard of 32 falls apart into short ones. So the stretch
that is least likely at the usual share of failures is taken first, and the search continues on both
sides of it. That is a likelihood ratio test for a change point, done in one pass for each of a few
shares.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

_SHARES: Final = (0.95, 0.7, 0.4, 0.2, 0.1, 0.06, 0.03)

_MIN_EVIDENCE: Final = 3.0
"""The log of the least likelihood ratio, if only one failure could have started the stretch."""

_MIN_FAILURES: Final = 5

CALM_SALES: Final = 100
"""So many good sales in a row end any burst."""

_GAPS_TO_END: Final = 5
"""A burst goes on by chance for this many of its mean gaps in under one case of a hundred."""

_CHANCE_OF_GAP: Final = 0.001
"""A stretch is two bursts if its longest run of good sales is less likely than this."""


def find_bursts(failed: Sequence[int], usual_share: float) -> list[range]:
    """Return the bursts among the ascending positions `failed`, in order, as ranges of indexes."""
    bursts = []
    pending = [range(len(failed))]
    while pending:
        part = pending.pop()
        evidence, first, last = max(_list_candidates(failed, part, usual_share), default=(0, 0, 0))
        if last - first + 1 < _MIN_FAILURES or evidence < _MIN_EVIDENCE + math.log(len(part)):
            continue
        found = range(first, last + 1)
        if split := _find_calm(failed, found):
            pending += [range(part.start, split), range(split, part.stop)]
        else:
            found = _widen(failed, found, part)
            bursts.append(found)
            pending += [range(part.start, found.start), range(found.stop, part.stop)]
    return sorted(bursts, key=lambda burst: burst.start)


def count_sales_to_end(first: int, last: int, failures: int) -> int:
    """Return how many good sales show that a burst between these positions is over."""
    return min(CALM_SALES, math.ceil(_GAPS_TO_END * (last - first + 1) / failures))


def _widen(failed: Sequence[int], stretch: range, part: range) -> range:
    """Add the failures nearby. The best fit leaves out the sparser ends of a burst."""
    first, last = stretch[0], stretch[-1]
    reach = count_sales_to_end(failed[first], failed[last], len(stretch))
    while first > part.start and failed[first] - failed[first - 1] <= reach:
        first -= 1
    while last < part[-1] and failed[last + 1] - failed[last] <= reach:
        last += 1
    return range(first, last + 1)


def _list_candidates(
    failed: Sequence[int], part: range, usual_share: float
) -> Iterator[tuple[float, int, int]]:
    """Yield, for each share, the evidence and the ends of the stretch that fits it best."""
    for share in (share for share in _SHARES if share > usual_share and part):
        for_failure = math.log(share / usual_share)
        for_success = math.log((1 - share) / (1 - usual_share))
        best = (0.0, 0, 0)
        total, first = 0.0, part.start
        for index in part:
            if index > part.start:
                total += for_success * (failed[index] - failed[index - 1] - 1)
            if total <= 0:
                total, first = 0.0, index
            total += for_failure
            if total > best[0]:
                best = total, first, index
        yield best


def _find_calm(failed: Sequence[int], stretch: range) -> int | None:
    """Return the index after a run of good sales that is too long for the rest of the stretch."""
    gaps = ((failed[after] - failed[before] - 1, after) for before, after in pairwise(stretch))
    gap, after = max(gaps, default=(0, 0))
    others = failed[stretch[-1]] - failed[stretch[0]] + 1 - gap
    share = len(stretch) / (others + 1)
    return after if gap and len(stretch) * (1 - share) ** gap < _CHANCE_OF_GAP else None
