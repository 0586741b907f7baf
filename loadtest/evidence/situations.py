"""The situations that a failover causes by chance, and that Kessai can provoke on purpose.

A provoked request carries its situation as its `memo`.
"""

import enum
from typing import Final

from loadtest.client.request import Request

UNANSWERED_REPEAT: Final = "REPEAT_UNANSWERED"
"""The code of a deliberate repeat that a user's own system gave no answer to."""

_MEMO: Final = "situation:"

NO_RETRY_ANSWERED: Final = "no retry got an answer, so the first reply stands"
"""The `story` of such a call. Evidence is judged by it, so it must not be reworded."""

LATE_RETRY_S: Final = 20.0

MAX_FOLLOW_UP_WAIT_S: Final = 10.0
"""A follow-up waits for `settle_s`, but no longer, as a system may take only booked originals."""


class Situation(enum.StrEnum):
    """What terminals and a slow network do to one payment, in the order of the result's rows."""

    ORDINARY = "ordinary"
    """Not provoked: its row has every payment that was sent only once."""

    SAME_AMOUNT = "same-amount"
    LOST_REPLY = "lost-reply"
    OVERLAPPING_RETRY = "overlapping-retry"
    LATE_RETRY = "late-retry"
    REPEATED_REVERSAL = "repeated-reversal"
    OVERTAKING_REVERSAL = "overtaking-reversal"
    OVERLAPPING_REVERSAL = "overlapping-reversal"
    GIVING_UP = "giving-up"
    SALES_IN_TURN = "sales-in-turn"
    SALES_AT_ONCE = "sales-at-once"
    LOST_REFUND_REPLY = "lost-refund-reply"
    OVERLAPPING_REFUND_RETRY = "overlapping-refund-retry"
    REFUNDS_IN_TURN = "refunds-in-turn"
    REFUNDS_AT_ONCE = "refunds-at-once"
    LOST_CAPTURE_REPLY = "lost-capture-reply"
    OVERLAPPING_CAPTURE_RETRY = "overlapping-capture-retry"
    CAPTURES_IN_TURN = "captures-in-turn"
    CAPTURES_AT_ONCE = "captures-at-once"

    OVERLAPPING_REPEAT = "overlapping-repeat"
    """A load test's repeat, which has no row. Unlike a retry, it is not retried after an error."""

    @property
    def memo(self) -> str:
        """The `memo` of its requests."""
        return _MEMO + self


ABOUT_RETRIES: Final = (Situation.LOST_REPLY, Situation.OVERLAPPING_RETRY, Situation.LATE_RETRY)
ABOUT_REVERSALS: Final = (
    Situation.REPEATED_REVERSAL,
    Situation.OVERTAKING_REVERSAL,
    Situation.OVERLAPPING_REVERSAL,
)
ABOUT_REFUNDS: Final = (
    Situation.LOST_REFUND_REPLY,
    Situation.OVERLAPPING_REFUND_RETRY,
    Situation.REFUNDS_IN_TURN,
    Situation.REFUNDS_AT_ONCE,
)
ABOUT_CAPTURES: Final = (
    Situation.LOST_CAPTURE_REPLY,
    Situation.OVERLAPPING_CAPTURE_RETRY,
    Situation.CAPTURES_IN_TURN,
    Situation.CAPTURES_AT_ONCE,
)
ABOUT_ACCOUNTS: Final = (Situation.SALES_IN_TURN, Situation.SALES_AT_ONCE)
IN_TURN: Final = (Situation.SALES_IN_TURN, Situation.REFUNDS_IN_TURN, Situation.CAPTURES_IN_TURN)
AT_ONCE: Final = (Situation.SALES_AT_ONCE, Situation.REFUNDS_AT_ONCE, Situation.CAPTURES_AT_ONCE)
OVERLAPPING_RETRIES: Final = (
    Situation.OVERLAPPING_RETRY,
    Situation.OVERLAPPING_REFUND_RETRY,
    Situation.OVERLAPPING_CAPTURE_RETRY,
)

_BY_MEMO: Final = {situation.memo: situation for situation in Situation}
_ABANDONED: Final = frozenset(each.memo for each in (*ABOUT_REVERSALS, Situation.GIVING_UP))


def situation_of(request: Request) -> Situation | None:
    """Return the situation that a request belongs to, if any."""
    return _BY_MEMO.get(request.memo)


def is_abandoned(request: Request) -> bool:
    """Whether Kessai itself keeps a sale from completing, so that it shows no outage."""
    return request.memo in _ABANDONED
