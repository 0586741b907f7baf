"""The sentence that concludes a drill, in the terminal and at the top of its report."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from deploy.bilingual import BilingualText, same
from loadtest.checkers import Harm, Verdict
from loadtest.drills.definition.drill import Drill
from loadtest.drills.verdict.capacity import is_of_state
from loadtest.drills.verdict.result import RunResult
from loadtest.evidence.operations import State
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.situations import Situation
from loadtest.reports.capacity_text import describe_capacity
from loadtest.reports.conclusion import (
    conclude,
    describe_backlog,
    describe_error,
    describe_failed_requests,
    describe_harms,
    describe_service,
    name_limit,
)
from loadtest.reports.request_tables import format_rate
from loadtest.reports.words import filled, join_words, paragraph
from loadtest.verdicts.checks import Status
from loadtest.verdicts.claims import count_judged
from loadtest.verdicts.customer_text import describe_affected
from loadtest.verdicts.earlier_text import describe_declines
from loadtest.verdicts.loss_text import describe_loss, point_to_causes
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.request_figures import sum_rates
from loadtest.verdicts.situation_text import LESSONS
from loadtest.verdicts.text import word_source
from loadtest.verdicts.words import phrase
from loadtest.verdicts.wrong_payments import Example


def describe_verdict(verdict: RunResult, *, is_sampled: bool = True) -> BilingualText:
    """Conclude a drill in a few sentences, in English and Japanese.

    `is_sampled` is false for old evidence, which has no samples of the load generator.
    """
    remarks = list(_list_remarks(verdict))
    if capacity := _describe_peaks_alone(verdict):
        return paragraph([capacity, *remarks])
    if verdict.ruling is Ruling.FAIL:
        sentences = [conclude([*_list_failures(verdict), *remarks], verdict.errors)]
    elif verdict.ruling is Ruling.INCONCLUSIVE:
        reason = filled("no_verdict", _inconclusive_reason(verdict))
        sentences = [conclude([reason, *remarks], verdict.errors)]
    else:
        sentences = [_describe_pass(verdict, is_sampled=is_sampled), *remarks]
    states = verdict.course.carried
    # A drill that broke off has not measured every state, so only its table shows the others.
    is_measured = states and states[0].saturation and verdict.course.is_complete
    if is_measured and verdict.ruling is not Ruling.PASS:
        sentences.append(describe_capacity(states, verdict.size))
    if verdict.figures and not states:  # a capacity test builds backlogs on purpose
        sentences += describe_backlog(verdict.backlog, verdict.figures, verdict.partial_outage_ms)
    return paragraph([*sentences, *_describe_rate(verdict)])


def _describe_rate(verdict: RunResult) -> Iterator[BilingualText]:
    # A capacity test has a rate for each state, and `retries` is not about load.
    is_about_load = not (verdict.course.carried or verdict.is_only_provoked)
    if verdict.figures and verdict.by_type and is_about_load:
        offered_per_s, served_per_s = sum_rates(verdict.by_type, verdict.figures)
        yield filled("drill_served", format_rate(served_per_s), format_rate(offered_per_s))
        if not verdict.impact:  # a user's own system has a count of affected customers
            yield from describe_failed_requests(verdict.figures)


def _describe_peaks_alone(verdict: RunResult) -> BilingualText | None:
    """Conclude a capacity test in which nothing but its peaks was missed.

    The rows above the conclusion have each missed condition of each state, so it names them once.
    """
    states = verdict.course.carried
    missed = [check for check in verdict.measured_checks if check.status is not Status.MET]
    if not (missed and states and states[0].saturation and all(map(is_of_state, missed))):
        return None
    capacity = describe_capacity(states, verdict.size)
    if verdict.ruling is Ruling.FAIL:
        failed = (check.metric for check in missed if check.status is Status.MISSED)
        labels = [metric.label for metric in dict.fromkeys(failed)]
        return paragraph([filled("peak_conditions_missed", join_words(labels)), capacity])
    if verdict.limited_by is None:
        return None
    source = word_source(verdict.limited_by, verdict.usage)
    return paragraph([filled("peak_excused", states[0].peak, source), capacity])


def list_details(verdict: RunResult) -> Iterator[BilingualText]:
    """Yield the lines that the terminal has between a drill's figures and its conclusion."""
    if verdict.ruling is Ruling.FAIL and verdict.course.broken:
        yield filled("failed_steps", verdict.course.broken)
    yield from map(describe_error, verdict.errors)
    if not verdict.is_only_provoked:
        yield from map(describe_loss, verdict.losses)
        yield from filter(None, [point_to_causes(verdict.losses)])
    # A situation's row has told a payment's story already, but not that of a balance or a total.
    is_told = any(result.wrong for result in verdict.situation_rows)
    yield from list_stories(e for e in verdict.examples if not (is_told and e.calls))


def list_stories(examples: Iterable[Example]) -> Iterator[BilingualText]:
    """Yield the first story of each harm."""
    for _, (first, *_) in groupby(examples, attrgetter("problem", "is_refund")):
        yield same("{}: {}").fill(first.id, first.story)


def _list_failures(verdict: RunResult) -> Iterator[BilingualText | None]:
    """Yield what happened to the money, and then the worst of everything else."""
    harms = describe_harms(verdict.findings, verdict.losses)
    wrong = sorted((e for e in verdict.situation_rows if e.wrong), key=lambda result: -result.wrong)
    is_provoked = verdict.is_only_provoked
    if wrong and not harms:
        harms = phrase("situation_wrong", LESSONS[wrong[0].situation].title)
    elif any(result.situation is Situation.ORDINARY for result in wrong):
        harms = phrase("in_ordinary", harms)
    elif blamed := [e for e in wrong if e.cause != "" or (len(wrong) == 1 and is_provoked)]:
        harms = phrase("in_situation", harms, LESSONS[blamed[0].situation].title)
    yield harms
    if not verdict.losses:  # a lost payment's refund is declined too, which tells nothing new
        yield from describe_declines(verdict.operations)[:1]
    limit_ms = next((e.limit for e in verdict.measured_checks if e.metric is Metric.DOWNTIME), 0)
    slow = [e.name for e in verdict.operations if (e.downtime_ms or 0.0) > (limit_ms or 0.0)]
    operation = slow[0] if len(slow) == 1 else ""
    others = [
        *describe_service(verdict.measured_checks, verdict.figures, verdict.impact, operation)
    ]
    summary = verdict.course
    first_failure = summary.failed_steps[0] if summary.failed_steps else summary.broken
    if first_failure:
        others.append(same(first_failure))
    missed = [
        phrase(
            "missed",
            name_limit(row.metric, BilingualText(row.label, row.what_ja)),
            filled("with_threshold", row.value, row.limit),
        )
        for row in verdict.rows
        if row.good is False and not row.harm and row.metric is not Metric.EARLIER_DECLINED
    ]
    if missed:
        others.append(join_words(missed, "; "))
    yield from others[:1]


def _list_remarks(verdict: RunResult) -> Iterator[BilingualText]:
    """Yield the sentences that say how the drill differed from its file."""
    begun, left = (
        ", ".join(each.name for each in verdict.operations if each.state is state)
        for state in (State.UNFINISHED, State.NOT_STARTED)
    )
    if begun:
        yield filled("operations_both" if left else "operations_unfinished", begun, left)
    elif left:
        yield filled("operations_not_started", left)
    reduction = verdict.course.reduction
    if reduction and not verdict.course.carried:  # a capacity test sets its own rates
        yield filled("rate_reduced", f"{reduction.played:,.0f}", f"{reduction.asked:,.0f}")


def _describe_pass(verdict: RunResult, *, is_sampled: bool) -> BilingualText:
    summary = verdict.course
    if summary.carried:
        return describe_capacity(summary.carried, verdict.size, is_sampled=is_sampled)
    payments = count_judged(verdict.findings, Harm.DUPLICATE, Harm.DUPLICATE_REFUND)
    all_right = filled("all_right", f"{payments:,}")
    if verdict.is_only_provoked:
        return all_right
    gap_ms = verdict.figures.longest_gap_ms if verdict.figures else 0.0
    gap = f"{(verdict.partial_outage_ms or gap_ms) / 1000:.2f}"
    if verdict.figures and verdict.figures.downtime_ongoing:  # this passed before format 12
        return BilingualText(
            f"Payments stopped for at least {gap} s and did not resume; no threshold limits that.",
            f"決済は {gap} 秒以上停止し、再開しませんでした。これを制限するしきい値はありません。",
        )
    if verdict.listing:
        downtime = filled(
            "downtime_until_repair" if summary.needed_repair else "longest_downtime", gap
        )
        if verdict.impact and verdict.impact.affected:
            affected = describe_affected(verdict.impact, verdict.impact.outage_ms)
            downtime = BilingualText("{}, and {}", "{}。{}").fill(downtime, affected)
        return conclude([all_right, downtime], ())
    return BilingualText(
        f"The longest downtime was {gap} s, with no lost payments, duplicate charges "
        "or unknown outcomes.",
        f"決済できなかった時間は最長 {gap} 秒。"
        "承認の消失、二重計上、結果不明はいずれもありません。",
    )


def _inconclusive_reason(verdict: RunResult) -> str:
    """Say why a drill has no verdict, also if its evidence is too old to have a `reason`."""
    unknown = (
        ": ".join((f"{each.checker} reached no result", *each.problems[:1], *each.notes[:1]))
        for each in verdict.findings
        if each.verdict is Verdict.UNKNOWN
    )
    nothing = "no ledger was checked" if verdict.figures else "no load was measured"
    return verdict.reason or verdict.course.unplayed or next(unknown, nothing)


def describe_title(drill: Drill) -> BilingualText:
    """Return a drill's title, with the size of its preloaded ledger if it had one."""
    suffix = filled("preloaded", drill.settled) if drill.settled else same("")
    return BilingualText(drill.title + suffix.en, drill.title_ja + suffix.ja)
