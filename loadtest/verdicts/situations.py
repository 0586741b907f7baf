"""Judges each provoked situation by the charges of its payments.

A *case* is one occurrence: a sale with its retries and reversal, two sales of one amount, or an
original with its follow-ups. It has *run* only if what it is about really happened.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from deploy.bilingual import BilingualText
from kessai_client.records import Exchange
from loadtest.client.history import Intent, Result, ResultRecord
from loadtest.client.request import Type
from loadtest.evidence.accounts import SMALL_BALANCE
from loadtest.evidence.charges import Balance, SystemFile, list_balances, payment_id, to_id
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.evidence.situations import (
    ABOUT_ACCOUNTS,
    AT_ONCE,
    IN_TURN,
    NO_RETRY_ANSWERED,
    OVERLAPPING_RETRIES,
    Situation,
    lacks_answer,
    situation_of,
)
from loadtest.verdicts.checks import MeasuredCheck, Metric, Status, compare
from loadtest.verdicts.situation_text import (
    LESSONS,
    describe_count,
    describe_knock_on,
    describe_unexercised,
)

_SIMPLER: Final = {
    Situation.OVERLAPPING_RETRY: Situation.LOST_REPLY,
    Situation.LATE_RETRY: Situation.LOST_REPLY,
    Situation.OVERLAPPING_REVERSAL: Situation.OVERTAKING_REVERSAL,
    Situation.OVERLAPPING_REFUND_RETRY: Situation.LOST_REFUND_REPLY,
    Situation.SALES_AT_ONCE: Situation.SALES_IN_TURN,
    Situation.REFUNDS_AT_ONCE: Situation.REFUNDS_IN_TURN,
    Situation.OVERLAPPING_CAPTURE_RETRY: Situation.LOST_CAPTURE_REPLY,
    Situation.CAPTURES_AT_ONCE: Situation.CAPTURES_IN_TURN,
}


@dataclass(frozen=True, slots=True)
class SituationResult:
    """How often a situation `ran` and went `wrong`, with the story of its worst case.

    `late_s` is the longest time after which a late retry was sent. `unanswered` counts the cases
    in which no retry got an answer under load, and `unconfirmed` those that were not approved
    after the load either. These have not run.
    `follows` is a simpler situation that explains the failure.
    """

    situation: Situation
    ran: int
    wrong: int
    story: str = ""
    late_s: float | None = None
    unanswered: int = 0
    follows: Situation | None = None
    unconfirmed: int = 0

    @property
    def is_exercised(self) -> bool:
        """Whether it has happened, and every case has come to an end."""
        return self.ran > 0 and not self.unconfirmed

    @property
    def count(self) -> BilingualText:
        """How often it ran and went wrong."""
        return describe_count(self.ran, self.wrong, self.late_s, self.unconfirmed)

    @property
    def remedy(self) -> BilingualText:
        """The usual cause of its failure, and what to do."""
        return describe_knock_on(self.follows) if self.follows else LESSONS[self.situation].remedy

    def to_check(self) -> MeasuredCheck:
        """Return its check. What was not exercised has no result, and so does not pass."""
        if not (self.wrong or self.is_exercised):
            detail = describe_unexercised(self.situation, self.unconfirmed)
            return MeasuredCheck(
                Metric.SITUATION, Status.UNKNOWN, limit=0, subject=self.situation, detail=detail
            )
        return compare(Metric.SITUATION, self.wrong, 0, self.situation)


@dataclass(slots=True)
class _Case:
    situation: Situation
    calls: list[tuple[Intent, ResultRecord | None]] = field(default_factory=list)
    is_unconfirmed: bool = False

    @property
    def ids(self) -> list[str]:
        """The ids of its payments, the original first."""
        paying = (intent for intent, _ in self.calls if intent.request.type != Type.REVERSAL)
        return list(dict.fromkeys(payment_id(intent.key) for intent in paying))

    @property
    def exchanges(self) -> Iterator[Exchange]:
        """What the generator noted about its calls."""
        return (last.exchange for _, last in self.calls if last and last.exchange)

    @property
    def late_s(self) -> float | None:
        """How long after the sale its deliberate repeat was sent."""
        sent = {e.again: last for e, last in self.calls if last and last.result is Result.OK}
        if len(sent) < 2:
            return None
        return (sent[True].sent_ms + sent[True].retry_ms - sent[False].heard_ms) / 1000

    @property
    def is_late_retry_declined(self) -> bool:
        """Whether the system declined the deliberate repeat."""
        return any(e.again and last and last.code == DECLINED_BY_SYSTEM for e, last in self.calls)

    @property
    def has_run(self) -> bool:
        """Whether the situation really happened."""
        later = [last for intent, last in self.calls if intent.request.original_key]
        if self.situation in ABOUT_ACCOUNTS:
            later = [last for intent, last in self.calls if intent.request.type == Type.SALE]
        answers = [last.result for last in later if last and last.result is not Result.UNKNOWN]
        if self.situation is Situation.SAME_AMOUNT:
            return Result.OK in answers
        if self.situation is Situation.LATE_RETRY:
            return self.late_s is not None
        provoked = [
            last for _, last in self.calls if last and last.exchange and last.exchange.is_provoked
        ]
        if self.situation in OVERLAPPING_RETRIES:  # two declines show nothing about a race
            return any(last.result is Result.OK for last in provoked)
        is_provoked = bool(provoked)
        if self.situation in IN_TURN or self.situation in AT_ONCE:
            is_pair = len(answers) == 2 and Result.OK in answers
            return is_pair and (is_provoked or self.situation in IN_TURN)
        return is_provoked


def judge_situations(
    planned: Sequence[Situation], evidence: Evidence, *, has_faults: bool, system: SystemFile | None
) -> tuple[SituationResult, ...]:
    """Return a result for each planned situation; none if the charges are unknown.

    Without the `system`, a retry needs no answer, as in evidence format 8.
    """
    if not planned or evidence.charges is None or evidence.charges.listing.problem:
        return ()
    balances = {each.id: each for each in list_balances(evidence.history, evidence.charges)}
    by_situation: defaultdict[Situation, list[_Case]] = defaultdict(list)
    listing = evidence.charges.listing
    confirmed = listing.repeated.keys() - set(listing.unconfirmed)
    for case in _list_cases(evidence):
        case.is_unconfirmed = system is not None and any(
            to_id(intent.request) not in confirmed
            for intent, last in case.calls
            if last and lacks_answer(intent.request, last, system)
        )
        by_situation[case.situation].append(case)
    results = {
        situation: _judge(situation, by_situation[situation], balances, has_faults=has_faults)
        for situation in planned
    }
    always_wrong = {each.situation for each in results.values() if 0 < each.ran == each.wrong}
    return tuple(
        replace(result, follows=_SIMPLER[situation])
        if result.wrong and _SIMPLER.get(situation) in always_wrong
        else result
        for situation, result in results.items()
    )


def _list_cases(evidence: Evidence) -> Iterable[_Case]:
    cases: dict[str, _Case] = {}
    for intent, last in sorted(evidence.history.calls(), key=lambda call: call[0].written_ms):
        if situation := situation_of(intent.request):
            key = intent.request.original_key or intent.key
            cases.setdefault(key, _Case(situation)).calls.append((intent, last))
    return cases.values()


def _judge(
    situation: Situation,
    cases: Iterable[_Case],
    balances: Mapping[str, Balance],
    *,
    has_faults: bool,
) -> SituationResult:
    sound: list[_Case] = []
    wrong: list[_Case] = []
    unconfirmed: list[_Case] = []
    for case in cases:
        if _is_wrong(case, [balances[id_] for id_ in case.ids], has_faults=has_faults):
            wrong.append(case)
        elif case.is_unconfirmed:
            unconfirmed.append(case)
        elif case.has_run:
            sound.append(case)
    told = next(iter(wrong or unconfirmed or sound), None)
    late_s = max((case.late_s or 0.0 for case in (*sound, *wrong)), default=0.0)
    return SituationResult(
        situation,
        ran=len(sound) + len(wrong),
        wrong=len(wrong),
        story=_tell(told, [balances[id_] for id_ in told.ids]) if told else "",
        late_s=round(late_s, 1) or None,
        unanswered=sum(
            NO_RETRY_ANSWERED in each.story
            for case in (*sound, *unconfirmed)
            for each in case.exchanges
        ),
        unconfirmed=len(unconfirmed),
    )


def _is_wrong(case: _Case, balances: Sequence[Balance], *, has_faults: bool) -> bool:
    """Whether the situation did harm. A fault may lose any payment, which the checkers count."""
    original, *later = balances
    if case.situation in ABOUT_ACCOUNTS:
        return sum(min(each.due, sum(each.booked)) for each in balances) > SMALL_BALANCE
    if sum(balance.followed_up for balance in later) > original.amount:
        return True
    if case.situation is Situation.SAME_AMOUNT:
        return not original.excess and any(balance.excess for balance in later)
    if case.situation in IN_TURN or case.situation in AT_ONCE:
        return any(balance.excess > 0 for balance in later)
    if case.is_late_retry_declined:  # that is all that its terminal would have heard
        return bool(original.booked)
    # What happens to the original of a follow-up is no part of the situation.
    provoked = later or balances
    was_sent_twice = case.has_run or any(exchange.resent for exchange in case.exchanges)
    return any(
        balance.excess and (balance.booked or not has_faults) and (later or was_sent_twice)
        for balance in provoked
    )


def _tell(case: _Case, balances: Sequence[Balance]) -> str:
    """Tell a case in two sentences: what was sent, and what was booked."""
    original, *later = balances
    events = [line for exchange in case.exchanges for line in exchange.story]
    if (late_s := case.late_s) is not None:
        outcome = ", which was declined" if case.is_late_retry_declined else ""
        events.append(f"pay was approved, and retried {late_s:.0f} s later{outcome}")
    if case.situation in ABOUT_ACCOUNTS:
        sales = (f"Sale {e.id} of {e.amount}: {e.describe_result()}." for e in balances)
        return " ".join([f"Account {original.account} opened with {SMALL_BALANCE}.", *sales])
    if not later:
        return f"{original.id}: {'; '.join(events)}. {_capitalise(original.describe_result())}."
    parts = [f"{each.kind} {each.id} of {each.amount}: {each.describe_result()}" for each in later]
    opening = "; ".join([f"{original.id}: {original.kind} of {original.amount}", *events])
    return f"{opening}. {'. '.join(map(_capitalise, parts))}."


def _capitalise(text: str) -> str:
    """Unlike `str.capitalize`, leave the case of a reference alone."""
    return text[0].upper() + text[1:]
