"""The sentence that concludes a drill, in the terminal and at the top of its report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.checkers import Harm, Verdict
from loadtest.drills.verdict.result import DrillVerdict
from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.operations import State
from loadtest.evidence.ruling import Ruling
from loadtest.reports.words import describe_limit, filled, paragraph, word
from loadtest.verdicts.claims import count_judged
from loadtest.verdicts.customer_text import describe_affected
from loadtest.verdicts.loss_text import describe_losses
from loadtest.verdicts.situation_text import LESSONS

_NAMED_SITUATIONS: Final = 2


def describe_verdict(verdict: DrillVerdict, *, is_sampled: bool = True) -> BilingualText:
    """Summarise a drill's verdict and its reasons in one line, in English and Japanese.

    `is_sampled` is false for old evidence, which has no samples of the load generator.
    """
    text = _describe_result(verdict, is_sampled=is_sampled)
    reduction = verdict.course.reduction
    if reduction and not verdict.course.carried:  # a capacity search sets its own rates
        rates = f"{reduction.played:,.0f}", f"{reduction.asked:,.0f}"
        text = paragraph([text, filled("rate_reduced", *rates)])
    if verdict.listing is None or verdict.ruling is Ruling.INCONCLUSIVE:
        return paragraph([text, *_describe_operations(verdict)])
    remarks = [
        *_describe_operations(verdict),
        *(() if verdict.is_only_provoked else describe_losses(verdict.losses)),
        *_describe_situations(verdict),
        *_describe_customers(verdict),
    ]
    if verdict.course.needed_repair:
        remarks.append(word("some_needed_repair" if verdict.partial_outage_ms else "needed_repair"))
    return paragraph([text, *remarks])


def _describe_operations(verdict: DrillVerdict) -> Iterator[BilingualText]:
    """Yield the sentences that say which planned operations were not done."""
    for state in (State.UNFINISHED, State.NOT_STARTED):
        if names := [each.name for each in verdict.operations if each.state is state]:
            yield filled(f"operations_{state.name.lower()}", ", ".join(names))


def _describe_situations(verdict: DrillVerdict) -> Iterator[BilingualText]:
    """Yield the sentence that names the situations which went wrong, if any did."""
    titles = [LESSONS[result.situation].title for result in verdict.situations if result.wrong]
    if len(titles) > _NAMED_SITUATIONS:
        yield filled("situations_wrong_many", len(titles), len(verdict.situations))
    elif titles:
        en, ja = "; ".join(each.en for each in titles), "、".join(each.ja for each in titles)
        yield filled("situations_wrong", BilingualText(en, ja))


def _describe_customers(verdict: DrillVerdict) -> Iterator[BilingualText]:
    """Yield the sentence that says whom a drill affected, if anybody."""
    if verdict.impact and verdict.impact.affected and verdict.figures:
        yield _as_sentence(describe_affected(verdict.impact, verdict.figures.longest_gap_ms))


def _as_sentence(clause: BilingualText) -> BilingualText:
    return BilingualText(f"{clause.en[0].upper()}{clause.en[1:]}.", f"{clause.ja}。")


def _describe_result(verdict: DrillVerdict, *, is_sampled: bool) -> BilingualText:
    """State a drill's verdict and its reasons."""
    ruling, summary = verdict.ruling, verdict.course
    if ruling is Ruling.INCONCLUSIVE:
        return filled("no_verdict", _inconclusive_reason(verdict))
    if ruling is Ruling.FAIL:
        bad = [row for row in verdict.rows if row.good is False]
        en = [f"{row.label}: {row.value} (threshold {row.limit})" for row in bad]
        ja = [f"{row.what_ja} {row.value}（基準 {row.limit}）" for row in bad]
        broken = [summary.broken] if summary.broken else []
        breached = [each.checker for each in verdict.findings if each.verdict is Verdict.FAIL]
        if verdict.listing is None:  # otherwise the rows have said it all
            broken += [f"{checker} ✗" for checker in breached]
        return BilingualText(
            f"Failed: {'; '.join([*broken, *en])}.",
            f"基準を満たしません。{'、'.join([*broken, *ja])}。",
        )
    if summary.carried:
        return _capacity_sentence(summary.carried, is_sampled=is_sampled)
    payments = count_judged(verdict.findings, Harm.DUPLICATE, Harm.DUPLICATE_REFUND)
    all_right = filled("all_right", f"{payments:,}")
    if verdict.is_only_provoked:
        return all_right
    gap_ms = verdict.figures.longest_gap_ms if verdict.figures else 0.0
    gap = f"{(verdict.partial_outage_ms or gap_ms) / 1000:.2f}"
    if verdict.figures and verdict.figures.downtime_ongoing:  # it passes only without a threshold
        return BilingualText(
            f"Payments stopped for at least {gap} s and did not resume; no threshold limits that.",
            f"決済は {gap} 秒以上停止し、再開しませんでした。これを制限するしきい値はありません。",
        )
    if verdict.listing:
        return paragraph([all_right, filled("longest_downtime", gap)])
    return BilingualText(
        f"The longest downtime was {gap} s, with no lost payments, duplicate charges "
        "or unknown outcomes.",
        f"決済できなかった時間は最長 {gap} 秒。"
        "承認の消失、二重計上、結果不明はいずれもありません。",
    )


def _inconclusive_reason(verdict: DrillVerdict) -> str:
    """Say why a drill has no verdict, also if its evidence is too old to have a `reason`."""
    unknown = (
        ": ".join((f"{each.checker} reached no result", *each.problems[:1], *each.notes[:1]))
        for each in verdict.findings
        if each.verdict is Verdict.UNKNOWN
    )
    nothing = "no ledger was checked" if verdict.figures else "no load was measured"
    return verdict.reason or verdict.course.unplayed or next(unknown, nothing)


def _capacity_sentence(measured: Sequence[CapacityMeasured], *, is_sampled: bool) -> BilingualText:
    """State the capacities, as lower bounds with a remedy unless the cluster was the limit.

    Without samples of the generator, that is not known.
    """
    en, ja, limits = [], [], []
    for each in measured:
        is_bound = each.lower_bound or not is_sampled
        en.append(f"{'at least ' if is_bound else ''}{each.rate:,.0f} ({each.state})")
        ja.append(f"{each.rate:,.0f} 件{'以上' if is_bound else ''}（{each.state_ja}）")
        limits += [describe_limit(each.limited_by)] if is_bound else []
    peak, remedies = f"{measured[0].peak:,.0f}", list(dict.fromkeys(limits))
    return BilingualText(
        f"Capacity in requests/s: {', '.join(en)}. The planned peak is {peak}."
        + "".join(f" The cluster's limit may be higher: {each.en}." for each in remedies),
        f"毎秒の処理能力は{'、'.join(ja)}。計画ピークは {peak} 件です。"
        + "".join(f"クラスタの限界はより高い可能性があります。{each.ja}。" for each in remedies),
    )
