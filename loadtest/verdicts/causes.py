"""Decides whether the evidence supports a situation's advice. None is better than a wrong one.

A flaw that strikes payments at random also strikes those of a situation. So a cause is named only
if the ordinary payments are right, the bookings fit that cause, it fits at least half of its row,
and no other row contradicts it.
"""

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from typing import Final

from loadtest.evidence.charges import Balance, Problem
from loadtest.evidence.situations import ABOUT_REVERSALS, AT_ONCE, IN_TURN, Situation

DECLINED_RETRY: Final = "declined-retry"
"""Every other cause has the name of the situation that shows it."""

_IMPLIES: Final[dict[str, Situation]] = {
    Situation.LOST_REPLY: Situation.LATE_RETRY,
    Situation.LATE_RETRY: Situation.LATE_RETRY,
    Situation.LOST_REFUND_REPLY: Situation.OVERLAPPING_REFUND_RETRY,
    Situation.LOST_CAPTURE_REPLY: Situation.OVERLAPPING_CAPTURE_RETRY,
    **dict(zip(IN_TURN, AT_ONCE, strict=True)),
}
"""A row that must go wrong if a cause is true. A system without keys knows no late retry."""


def find_cause(
    situation: Situation, balances: Sequence[Balance], *, is_retry_declined: bool
) -> str:
    """Return the cause that fits the bookings of a wrong case, or ""."""
    balance = balances[-1]
    if situation in IN_TURN or situation in AT_ONCE:
        fits = not any(each.excess for each in balances)  # only their sum is wrong
    elif situation is Situation.SAME_AMOUNT:
        fits = balance.problem is Problem.LOST
    elif situation is Situation.REPEATED_REVERSAL:
        fits = balance.excess < 0
    elif situation in (*ABOUT_REVERSALS, Situation.GIVING_UP):
        fits = balance.excess == balance.amount
    elif is_retry_declined:
        return DECLINED_RETRY
    elif balance.was_repeated and balance.problem is Problem.DUPLICATE:
        return Situation.LATE_RETRY  # its charge was right until it came again, much later
    else:
        fits = balance.problem is Problem.DUPLICATE
    return situation if fits else ""


def choose_cause(causes: Iterable[str], ran: int, right_rows: Container[Situation]) -> str:
    """Return the cause of a row that `ran` so often and has wrong cases with these, or ""."""
    counts = Counter(causes)
    if not counts:
        return ""
    ((cause, count),) = counts.most_common(1)
    is_contradicted = cause in _IMPLIES and _IMPLIES[cause] in right_rows
    return cause if 2 * count >= ran and not is_contradicted else ""
