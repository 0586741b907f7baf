"""The one meaning of "served" and of "error", for drills, load tests, ramps and capacity tests."""

import enum
from typing import Final

from loadtest.client.history import SETTLED, History, Intent, Result, ResultRecord
from loadtest.client.services import DECLINE_ENDINGS, DECLINE_MEMO
from loadtest.evidence.situations import is_abandoned, situation_of

_UNDECIDED_CODES: Final = ("68", "91")
_WINDOW_REASON: Final = "SERVICE_RESTRICTED"

DECLINED_BY_SYSTEM: Final = "DECLINED"
"""The code of the refusal that stands for a decline by a user's own system."""


class ErrorKind(enum.StrEnum):
    """Why a request is an error. It has only the first kind that applies."""

    UNSENT = "unsent"
    TIMED_OUT = "timed_out"
    REFUSED = "refused"
    UNDECIDED = "undecided"
    DECLINED = "declined"


def find_error(
    history: History, intent: Intent, first: Result | None, last: ResultRecord | None
) -> ErrorKind | None:
    """Return the kind of error of a request that was sent, given its first and last result.

    A timeout counts even if a retry succeeded later, unless Kessai provoked it.
    """
    if last is None or (first is Result.UNKNOWN and not situation_of(intent.request)):
        return ErrorKind.TIMED_OUT
    if last.result not in (Result.REFUSED, Result.DECLINED) or is_intended(history, intent, last):
        return None
    if last.result is Result.REFUSED:
        return ErrorKind.REFUSED
    return ErrorKind.UNDECIDED if is_undecided(last) else ErrorKind.DECLINED


def is_intended(history: History, intent: Intent, last: ResultRecord) -> bool:
    """Whether an operator, the traffic or the run itself asked for this refusal or decline."""
    request = intent.request
    if last.result is Result.REFUSED:
        is_asked_for = is_in_window(last) or is_abandoned(request)
    else:
        is_marked = request.card_token.endswith(DECLINE_ENDINGS) or request.memo == DECLINE_MEMO
        is_asked_for = (is_marked or bool(situation_of(request))) and not is_undecided(last)
    return is_asked_for or bool(history.allows and history.allows(intent, last))


def is_in_window(last: ResultRecord) -> bool:
    """Whether a request was refused because a service window had stopped its service."""
    return last.reason == _WINDOW_REASON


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
