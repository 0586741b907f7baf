"""The one meaning of "served", for drills, load tests, ramps and capacity tests."""

from __future__ import annotations

from typing import Final

from loadtest.client.history import SETTLED, Result, ResultRecord

_UNDECIDED_CODES: Final = ("68", "91")

DECLINED_BY_SYSTEM: Final = "DECLINED"
"""The code of the refusal that stands for a decline by a user's own system."""

UNANSWERED_REPEAT: Final = "REPEAT_UNANSWERED"
"""The code of a deliberate repeat that a user's own system gave no answer to."""


def is_undecided(last: ResultRecord) -> bool:
    """Whether a request was declined only because its acquirer was down, full or silent."""
    code = last.reply.response_code if last.reply else ""
    return code in _UNDECIDED_CODES and last.result is Result.DECLINED


def is_answered(last: ResultRecord) -> bool:
    """Whether a request got a response of its own that is not an error status."""
    return last.result in SETTLED or last.result is Result.READ


def is_served(last: ResultRecord) -> bool:
    """Whether a request got a real decision or, if it is an inquiry, its answer."""
    return is_answered(last) and not is_undecided(last)
