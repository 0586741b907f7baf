"""Finds the stretches of a run in which more sales failed than chance explains.

A sale is known here only by its position among all sales, in the order in which they were due.

A fixed rule such as "over after 100 good sales" goes wrong both ways. Stray errors chain into an
outage, or lengthen a real one, while a dead shard of 32 falls apart into short ones. So the stretch
that is least likely at the usual share of failures is taken first, and the search continues on both
sides of it. That is a likelihood ratio test for a change point, done in one pass for each of a few
shares.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

_SHARES: Final = (0.95, 0.7, 0.4, 0.2, 0.1, 0.06, 0.03)

_MIN_EVIDENCE: Final = 9.5
"""The log of the least likelihood ratio. At a share of 1%, three failures in a row reach it."""

_CHANCE_OF_GAP: Final = 0.001
"""A stretch is two bursts if its longest run of good sales is less likely than this."""


def find_bursts(failed: Sequence[int], usual_share: float, searches: int = 1) -> list[range]:
    """Return the bursts among the ascending positions `failed`, in order, as ranges of indexes.

    The more `searches` a run gets, the more evidence a burst needs to be no coincidence.
    """
    bursts = []
    pending = [range(len(failed))]
    while pending:
        part = pending.pop()
        evidence, first, last = max(_list_candidates(failed, part, usual_share), default=(0, 0, 0))
        if evidence < _MIN_EVIDENCE + math.log(searches):
            continue
        found = range(first, last + 1)
        if split := _find_calm(failed, found):
            pending += [range(part.start, split), range(split, part.stop)]
        else:
            bursts.append(found)
            pending += [range(part.start, found.start), range(found.stop, part.stop)]
    return sorted(bursts, key=lambda burst: burst.start)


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
