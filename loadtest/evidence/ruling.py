"""The overall result of a drill or load test."""

import enum
from collections.abc import Iterable


class Ruling(enum.StrEnum):
    """The overall result of a drill or load test. Only PASS exits with status 0."""

    PASS = "pass"
    FAIL = "fail"
    INCONCLUSIVE = "inconclusive"


def worst(rulings: Iterable[Ruling]) -> Ruling:
    """The worst result: FAIL, then INCONCLUSIVE, then PASS (also for no results)."""
    found = set(rulings)
    return next((each for each in (Ruling.FAIL, Ruling.INCONCLUSIVE) if each in found), Ruling.PASS)
