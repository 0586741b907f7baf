"""Finds out whether earlier payments can still be refunded and captured after an operation.

A migration can copy every row, and still leave the new system unable to find a refund's sale. Such
declines are few among all requests, so the limit on refusals does not catch them. They are compared
with the follow-ups whose payment was not moved. For example, if 1 of 20 refunds of earlier sales is
declined, and no other request is, the operation fails. If the system declines 5% of all requests,
1 of 20 is chance, and 10 of 20 fail.
"""

import bisect
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from loadtest.client.history import History, Result
from loadtest.evidence.charges import FOLLOW_UPS, KINDS, ORIGINALS, Kind
from loadtest.evidence.events import OPERATION, AnyEvent, Observed
from loadtest.evidence.losses import CommandSpan, list_commands
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM

_BY_CHANCE: Final = 0.001
"""Declines count as chance if they are at least this likely at the other requests' share."""

NEW_IN_SAMPLE: Final = 10
"""How many follow-ups of new payments Kessai adds after an operation, for comparison."""


@dataclass(frozen=True, slots=True)
class EarlierPayments:
    """The answers to the refunds, or captures, of payments from before one operation.

    `others_approved` and `others_declined` count those of the payments that no operation had moved.
    `has_failed`: chance does not explain the declines.
    """

    kind: Kind
    approved: int
    declined: int
    others_approved: int
    others_declined: int
    has_failed: bool


class _Answer(NamedTuple):
    """A request that was approved or declined. A follow-up has the time of its original."""

    sent_ms: float
    is_declined: bool
    kind: Kind
    original_sent_ms: float
    terminal: str
    heard_ms: float


class FollowUpAnswers:
    """The answers of a drill, apart from those in an outage, when a system may decline anything."""

    def __init__(self, history: History, events: Sequence[AnyEvent]) -> None:
        self._commands = list_commands(events)
        self._done_ms = [
            event.at_ms
            for event in events
            if isinstance(event, Observed) and event.fault == OPERATION
            if event.took_effect is not False
        ]
        answers = sorted(_list_answers(history))
        payments = [each for each in answers if each.kind in (Kind.SALE, Kind.AUTHORISATION)]
        calm = [each for each in answers if _is_between_approvals(each, payments)]
        self._follow_ups = [each for each in calm if each.kind in (Kind.REFUND, Kind.CAPTURE)]
        self._usual_share = _share_declined(
            [each for each in calm if each.kind in (Kind.SALE, Kind.AUTHORISATION)]
        )

    def judge(self, number: int) -> Iterator[EarlierPayments]:
        """Yield a result for each kind of follow-up after the command with this number."""
        if (period := self._find_period_after(number)) is None:
            return
        command, (done_ms, until_ms) = self._commands[number], period
        for kind in (Kind.REFUND, Kind.CAPTURE):
            answers = [each for each in self._follow_ups if each.kind is kind]
            judged = (each for each in answers if done_ms <= each.sent_ms < until_ms)
            if earlier := [each for each in judged if each.original_sent_ms < command.to_ms]:
                yield self._compare(kind, earlier, self._list_others(answers, command, done_ms))

    def list_sampled_declines(self) -> Iterator[tuple[str, float]]:
        """Yield the terminal and the time of each decline that is part of an operation's sample.

        A history does not say which requests Kessai added. The sample is therefore taken to be all
        that `judge` counts as earlier, and the first `NEW_IN_SAMPLE` follow-ups of new payments.
        """
        for number, command in enumerate(self._commands):
            if (period := self._find_period_after(number)) is None:
                continue
            done_ms, until_ms = period
            new: Counter[Kind] = Counter()
            for answer in self._follow_ups:
                if not done_ms <= answer.sent_ms < until_ms:
                    continue
                is_earlier = answer.original_sent_ms < command.to_ms
                if not is_earlier:
                    new[answer.kind] += 1
                if answer.is_declined and (is_earlier or new[answer.kind] <= NEW_IN_SAMPLE):
                    yield answer.terminal, answer.heard_ms

    def _find_period_after(self, number: int) -> tuple[float, float] | None:
        """Return when an operation was done and the next command began; None if it never was."""
        command, later = self._commands[number], self._commands[number + 1 :]
        until_ms = later[0].from_ms if later else math.inf
        done_ms = next((ms for ms in self._done_ms if command.to_ms <= ms <= until_ms), None)
        return None if done_ms is None else (done_ms, until_ms)

    def _list_others(
        self, answers: Sequence[_Answer], command: CommandSpan, from_ms: float
    ) -> list[_Answer]:
        """Return the follow-ups of the payments that no operation had moved."""
        operations = [each for each in self._commands if each.is_operation]
        unmoved = [
            answer
            for answer in answers
            if not any(
                answer.original_sent_ms < operation.to_ms and operation.from_ms < answer.sent_ms
                for operation in operations
            )
        ]
        before = [each for each in unmoved if each.sent_ms < command.from_ms]
        new = [each for each in unmoved if each.sent_ms >= from_ms]
        # If the operation has broken every refund, that must not pass for the system's habit.
        return before if all(each.is_declined for each in new) else before + new

    def _compare(
        self, kind: Kind, earlier: Sequence[_Answer], others: Sequence[_Answer]
    ) -> EarlierPayments:
        declined, others_declined = _count_declined(earlier), _count_declined(others)
        share = max(self._usual_share, _share_declined(others))
        is_chance = _chance_of_at_least(declined, len(earlier), share) >= _BY_CHANCE
        return EarlierPayments(
            kind,
            approved=len(earlier) - declined,
            declined=declined,
            others_approved=len(others) - others_declined,
            others_declined=others_declined,
            # Without any approval, the system may take no refund before its nightly settlement.
            has_failed=not is_chance and (bool(others) or declined < len(earlier)),
        )


def _list_answers(history: History) -> Iterator[_Answer]:
    """Leave out provoked situations, in which Kessai asks for too much on purpose."""
    followed = {each.request.original_key for each in history.intents}
    sent_ms = {
        each.key: each.written_ms
        for each in history.intents
        if each.key in followed and not each.again
    }
    for intent, last in history.customer_calls():
        request = intent.request
        if last is None or request.memo or request.type not in ORIGINALS | FOLLOW_UPS:
            continue
        is_declined = last.result is not Result.OK and last.code == DECLINED_BY_SYSTEM
        if is_declined or last.result is Result.OK:
            original_ms = sent_ms.get(request.original_key, intent.written_ms)
            kind = KINDS[request.type]
            yield _Answer(
                intent.written_ms, is_declined, kind, original_ms, request.terminal, last.heard_ms
            )


def _is_between_approvals(answer: _Answer, payments: Sequence[_Answer]) -> bool:
    """Whether the payments that were sent just before and after a request were approved."""
    before, after = bisect.bisect_left(payments, answer), bisect.bisect_right(payments, answer)
    neighbours = *payments[max(0, before - 1) : before], *payments[after : after + 1]
    return not any(each.is_declined for each in neighbours)


def _count_declined(answers: Sequence[_Answer]) -> int:
    return sum(each.is_declined for each in answers)


def _share_declined(answers: Sequence[_Answer]) -> float:
    return _count_declined(answers) / len(answers) if answers else 0.0


def _chance_of_at_least(count: int, trials: int, share: float) -> float:
    """Return the upper tail of the binomial distribution."""
    if count == 0 or share >= 1:
        return 1.0
    if share <= 0:
        return 0.0
    # In logarithms, because the number of combinations overflows a float from 1,030 trials on.
    return sum(
        math.exp(
            math.lgamma(trials + 1)
            - math.lgamma(hits + 1)
            - math.lgamma(trials - hits + 1)
            + hits * math.log(share)
            + (trials - hits) * math.log1p(-share)
        )
        for hits in range(count, trials + 1)
    )
