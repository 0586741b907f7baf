"""Computes a drill's verdict from its metrics, thresholds and checker findings.

PASS: every check succeeded. FAIL: a violation or a missed threshold. INCONCLUSIVE: the drill could
not run as written, or a checker reached no result.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.checkers import Finding, Verdict, combine_verdicts
from loadtest.client.services import OFFERED
from loadtest.drills.acquirer_metrics import AcquirerMetrics
from loadtest.drills.acquirer_rows import acquirer_rows
from loadtest.drills.drill import Thresholds
from loadtest.drills.ledger_rows import ledger_rows
from loadtest.drills.request_rows import describe_responses, unanswered_rows
from loadtest.drills.rows import Row as Row
from loadtest.drills.rows import check_limit
from loadtest.drills.rows import row_label as row_label
from loadtest.evidence.breakdown import LatencyBreakdown
from loadtest.evidence.bundle import FORMAT
from loadtest.evidence.events import (
    LAG_MAX,
    Admitted,
    AnyEvent,
    CapacityMeasured,
    CheckFailed,
    Healed,
    Injected,
    LeaderObserved,
    LoadFitted,
    Observed,
    OperatorCommand,
    Overloaded,
    Preloaded,
    RedundancyRestored,
    Steady,
    Stopped,
    sentence,
)
from loadtest.evidence.interference import FIRST_FORMAT
from loadtest.evidence.latency import FaultLatency, latency_between
from loadtest.evidence.metrics import Figures, Payment
from loadtest.evidence.overload import OverloadResult
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import bounded_downtime_ms, is_at_least, is_at_most
from loadtest.evidence.usage import REMEDIES, Limit, Usage

_REASON_WIDTH: Final = 70
_NOBODY: Final = "nobody"
_WAIT_IN_FAULTS: Final = "longest wait while disturbed"
_ON_THE_WAY_MS: Final = 200.0  # payments scheduled this long before a fault may be in flight


@dataclass(frozen=True, slots=True)
class RunSummary:
    """What happened during a drill, summarised from its event log.

    `unplayed`: why it could not be completed. `broken`: the step checks that failed.
    `disturbed_from_ms`, `disturbed_to_ms`: the first fault and the last steady state, if any.
    `healed_ms`: the first repair. `services`: the minimum number available at any probe.
    `steady_p50_ms`, `fault_p50_ms`: the medians that the threshold `p50_ratio` compares.
    `settled`: the preloaded payments. `rebuilds`: the results of the `redundant` steps.
    """

    leader_before: str = ""
    epoch_before: int = 0
    leader_after: str = ""
    epoch_after: int = 0
    steady_ms: float | None = None
    healed_ms: float | None = None
    resumed_ms: float | None = None
    disturbed_from_ms: float | None = None
    disturbed_to_ms: float | None = None
    unplayed: str = ""
    broken: str = ""
    services: int | None = None
    operator_steps: int = 0
    fit: LoadFitted | None = None
    carried: tuple[CapacityMeasured, ...] = ()
    observed: tuple[Observed, ...] = ()
    overloads: tuple[OverloadResult, ...] = ()
    steady_p50_ms: float | None = None
    fault_p50_ms: float | None = None
    settled: int = 0
    rebuilds: tuple[RedundancyRestored, ...] = ()

    @property
    def disturbed(self) -> tuple[float, float]:
        """Return the times (ms) of the first fault and the final recovery; infinity if unknown."""
        first_ms, last_ms = self.disturbed_from_ms, self.disturbed_to_ms
        return (
            math.inf if first_ms is None else first_ms,
            math.inf if last_ms is None else last_ms,
        )


def summarise_events(events: Sequence[AnyEvent]) -> RunSummary:
    """Summarise a drill's event log: when faults began and healed, leaders and failed checks.

    Fields that need the request histories keep their defaults.
    """
    faults = [event.at_ms for event in events if isinstance(event, Injected)]
    steady = [event.at_ms for event in events if isinstance(event, Steady)]
    healed = [event.at_ms for event in events if isinstance(event, Healed)]
    led = [event for event in events if isinstance(event, LeaderObserved)] or [
        LeaderObserved("", 0)
    ]
    stopped = [event for event in events if isinstance(event, Stopped)]
    broken = [event.why for event in events if isinstance(event, CheckFailed)]
    broken += [
        f"{event.replica} joined the in-sync set while {event.lag} entries behind"
        for event in events
        if isinstance(event, Admitted) and event.lag > LAG_MAX
    ]
    observed = tuple(event for event in events if isinstance(event, Observed))
    ineffective = [event for event in observed if event.took_effect is False]
    overloads = tuple(event.result for event in events if isinstance(event, Overloaded))
    stopped += [Stopped(each.inconclusive) for each in overloads if each.inconclusive]
    capacities = tuple(event for event in events if isinstance(event, CapacityMeasured))
    stopped += [
        Stopped(f"{sentence(each)} is below the peak; {_describe_limit(each)}")
        for each in capacities
        if each.inconclusive
    ]
    first_ms, last_ms = min(faults, default=math.inf), max(faults, default=math.inf)
    return RunSummary(
        leader_before=led[0].leader or _NOBODY,
        epoch_before=led[0].epoch,
        leader_after=led[-1].leader or _NOBODY,
        epoch_after=led[-1].epoch,
        # An outage before any steady state must not be left out of the figures.
        steady_ms=next((at_ms for at_ms in steady if at_ms < first_ms), None),
        healed_ms=min(healed, default=None),
        disturbed_from_ms=first_ms - _ON_THE_WAY_MS if faults else None,
        disturbed_to_ms=next((at_ms for at_ms in reversed(steady) if at_ms > last_ms), None),
        unplayed="; ".join([*map(sentence, ineffective), *(event.why for event in stopped)]),
        broken="; ".join(broken),
        operator_steps=sum(isinstance(event, OperatorCommand) for event in events),
        fit=next((event for event in events if isinstance(event, LoadFitted)), None),
        carried=capacities,
        observed=observed,
        overloads=overloads,
        settled=sum(event.payments for event in events if isinstance(event, Preloaded)),
        rebuilds=tuple(event for event in events if isinstance(event, RedundancyRestored)),
    )


@dataclass(frozen=True, slots=True)
class DrillVerdict:
    """A drill's result with its metrics and findings, as stored in `verdict.json`.

    `figures` is None if no load was measured, and `acquirers` also if the topology has none.
    `reason` says why the drill is inconclusive, and `limited_by` names it if it is such a limit.
    """

    ruling: Ruling
    rows: tuple[Row, ...]
    findings: tuple[Finding, ...]
    figures: Figures | None = None
    course: RunSummary = RunSummary()
    latencies: tuple[FaultLatency, ...] = ()
    latency_breakdown: LatencyBreakdown | None = None
    acquirers: AcquirerMetrics | None = None
    reason: str = ""
    limited_by: Limit | None = None
    usage: Usage | None = None


def compute_verdict(
    thresholds: Thresholds,
    figures: Figures | None,
    summary: RunSummary,
    findings: tuple[Finding, ...],
    evidence_format: int = FORMAT,
    acquirers: AcquirerMetrics | None = None,
) -> DrillVerdict:
    """Decide pass, fail or inconclusive from a drill's metrics, thresholds and checker findings."""
    rows = _rows(thresholds, figures, summary, findings, evidence_format) if figures else ()
    rows += tuple(acquirer_rows(thresholds, acquirers)) if figures else ()
    proven = combine_verdicts(findings)
    # A cluster cannot be blamed for not reacting to a fault that had no effect.
    ineffective = any(each.took_effect is False for each in summary.observed)
    if proven is Verdict.FAIL or (summary.broken and not ineffective):
        ruling = Ruling.FAIL
    elif proven is Verdict.UNKNOWN or summary.unplayed or figures is None:
        if summary.unplayed and evidence_format >= FIRST_FORMAT:
            rows = _unjudged(rows, summary)
        return DrillVerdict(
            Ruling.INCONCLUSIVE,
            rows,
            findings,
            figures,
            summary,
            acquirers=acquirers,
            reason=_why_inconclusive(summary, findings),
            limited_by=next((e.limited_by for e in summary.carried if e.inconclusive), None),
        )
    elif any(row.good is False for row in rows):
        ruling = Ruling.FAIL
    else:
        ruling = Ruling.PASS
    return DrillVerdict(ruling, rows, findings, figures, summary, acquirers=acquirers)


def _unjudged(rows: Sequence[Row], summary: RunSummary) -> tuple[Row, ...]:
    """Return the rows of a drill that did not run as written, in which a miss means little."""
    never_disturbed = summary.disturbed_from_ms is None
    return tuple(
        replace(row, good=None) if row.good is False else row
        for row in rows
        if not (never_disturbed and row.what == _WAIT_IN_FAULTS)
    )


def _why_inconclusive(summary: RunSummary, findings: Sequence[Finding]) -> str:
    """Say why a drill that found no violation cannot pass."""
    undecided = (
        "; ".join([f"the check {each.checker} reached no result", *each.notes[:1]])
        for each in findings
        if each.verdict is Verdict.UNKNOWN
    )
    return summary.unplayed or next(undecided, "no load was measured")


def _rows(
    thresholds: Thresholds,
    figures: Figures,
    summary: RunSummary,
    findings: tuple[Finding, ...],
    evidence_format: int,
) -> tuple[Row, ...]:
    """Build a drill verdict's rows, which compare each measurement with its threshold.

    Evidence format 1 is not `strict`: it ignored refusals and missing data.
    """
    strict = evidence_format > 1

    def require_data(row: Row, has_data: bool) -> Row:
        """Return `row`, or, if its data is missing, a copy that shows "no data" and cannot pass."""
        if has_data or not strict:
            return row
        return replace(row, value="no data", good=None if row.good is None else False)

    found = {finding.checker: finding for finding in findings}
    rows = [
        require_data(
            _downtime_row(figures, thresholds.longest_gap_ms),
            figures.payments > 0 or figures.longest_gap_ms > 0,
        ),
        _finding_row("approvals lost", "失われた承認", found.get("lost_approval")),
        _finding_row("double effects", "二重計上", found.get("double_effect")),
        *unanswered_rows(thresholds, figures),
        *ledger_rows(summary.settled, summary.rebuilds),
        *_capacity_rows(summary, evidence_format),
        *_overload_rows(thresholds, summary.overloads),
        Row("answered", "応答件数", describe_responses(figures, evidence_format)),
        *(_payment_rows(thresholds, figures) if strict else ()),
        *_fault_rows(summary.observed),
        require_data(
            Row(
                "p50 / p99 from the intended start",
                "応答時間 p50 / p99",
                f"{figures.p50_ms:,.0f} ms / {figures.p99_ms:,.0f} ms",
                *check_limit(figures.p99_ms, thresholds.p99_ms, " ms"),
            ),
            figures.payments > 0,
        ),
        require_data(
            _duration_row(
                _WAIT_IN_FAULTS,
                "障害中の端末の最長待ち時間",
                figures.longest_wait_ms,
                thresholds.longest_wait_ms,
            ),
            figures.longest_wait_ms > 0,
        ),
        Row(
            "longest stall of the load generator",
            "負荷生成側の最長停止",
            f"{figures.generator_stall_ms:,.0f} ms",
        ),
        _leader_row(thresholds, summary, strict),
    ]
    return (
        *rows,
        *_resumption_rows(thresholds, summary),
        *_p50_rows(thresholds, summary),
        *_service_rows(thresholds, summary),
    )


def _leader_row(thresholds: Thresholds, summary: RunSummary, strict: bool) -> Row:
    """Build the row that says who leads after the drill, and whether that is as expected."""
    has_leader = summary.leader_after != _NOBODY or not strict
    changed = summary.epoch_before != summary.epoch_after
    led = f"{summary.leader_after}, epoch {summary.epoch_after}"
    if changed:
        led += f" (before: {summary.leader_before}, epoch {summary.epoch_before})"
    expected = thresholds.new_leader
    return Row(
        "leader and epoch",
        "リーダーとエポック",
        led,
        "" if expected is None else "new" if expected else "the same",
        None if expected is None else has_leader and changed is expected,
    )


def _resumption_rows(thresholds: Thresholds, summary: RunSummary) -> Iterator[Row]:
    """Yield the row for the time from the repair to the next settlement, if it has a threshold."""
    if thresholds.resumed_ms is not None:
        yield _duration_row(
            "from the repair to the next settlement",
            "復旧から決済再開まで",
            float("inf") if summary.resumed_ms is None else summary.resumed_ms,
            thresholds.resumed_ms,
        )


def with_fault_medians(
    summary: RunSummary, payments: Sequence[Payment], after_ms: float, stopped_ms: float
) -> RunSummary:
    """Return the drill's summary with the median latencies before and during its faults.

    The second median covers the time from `after_ms` after the first fault to the repair.
    """
    if summary.steady_ms is None:
        return summary
    disturbed_ms = min(summary.disturbed[0], stopped_ms)
    from_ms = disturbed_ms + _ON_THE_WAY_MS + after_ms
    to_ms = stopped_ms if summary.healed_ms is None else summary.healed_ms
    steady = latency_between(payments, summary.steady_ms, disturbed_ms)
    during = latency_between(payments, from_ms, to_ms)
    return replace(
        summary,
        steady_p50_ms=steady.p50_ms if steady else None,
        fault_p50_ms=during.p50_ms if during else None,
    )


def _p50_rows(thresholds: Thresholds, summary: RunSummary) -> Iterator[Row]:
    """Yield the rows for the median latency before and during the fault, if they have limits."""
    ratio, steady_ms, fault_ms = thresholds.p50_ratio, summary.steady_p50_ms, summary.fault_p50_ms
    if thresholds.steady_p50_ms is not None:
        yield Row(
            "steady-state p50",
            "定常時の応答時間 p50",
            "no data" if steady_ms is None else f"{steady_ms:,.1f} ms",
            *check_limit(steady_ms, thresholds.steady_p50_ms, " ms"),
        )
    if ratio is None:
        return
    value, good = "no data", False
    if steady_ms is not None and fault_ms is not None:
        value = f"{fault_ms:,.1f} ms (steady: {steady_ms:,.1f} ms)"
        good = fault_ms <= ratio * steady_ms
    limit = f"<= {ratio:g} x after {thresholds.p50_after_ms / 1000:g} s"
    yield Row("p50 during the fault", "障害中の応答時間 p50", value, limit, good)


def _downtime_row(figures: Figures, limit_ms: float | None) -> Row:
    """Build the downtime row. An outage that never ended misses any threshold."""
    value = f"{figures.longest_gap_ms:,.0f} ms"
    return Row(
        "time terminals could not settle",
        "決済できなかった時間",
        f"at least {value}; payments did not resume" if figures.downtime_ongoing else value,
        *check_limit(bounded_downtime_ms(figures), limit_ms, " ms"),
    )


def _payment_rows(thresholds: Thresholds, figures: Figures) -> Iterator[Row]:
    """Yield the drill verdict's rows for approvals and for unexpected refusals."""
    approved = figures.payments_approved
    yield Row(
        "payment throughput",
        "決済スループット",
        f"{figures.payments_per_s:,.1f}/s" if approved else "no payment was approved",
        "> 0",
        approved > 0,
    )
    limited = thresholds.services is not None and thresholds.services < len(OFFERED)
    expected = figures.restricted if limited else 0
    unexpected = figures.refused - expected
    percent = 100.0 * unexpected / max(1, figures.slots)
    value = f"{unexpected:,} ({percent:.1f}%)" if unexpected else "0"
    if expected:
        value += f", and {expected:,} expected"
    if figures.refused_why:
        reason = max(figures.refused_why, key=figures.refused_why.__getitem__)
        value += f"; most often {textwrap.shorten(reason, _REASON_WIDTH, placeholder='...')}"
    limit = thresholds.refused_percent
    yield Row("refused", "エラー応答", value, f"<= {limit:g}%", is_at_most(percent, limit))


def _fault_rows(observed: Sequence[Observed]) -> Iterator[Row]:
    """Yield the drill verdict's row that counts the faults whose effect was observed."""
    if observed:
        others = [each for each in observed if not each.took_effect]
        count = f"{len(observed) - len(others)} of {len(observed)}"
        yield Row("faults confirmed", "障害の発生確認", "; ".join([count, *map(sentence, others)]))


def _overload_rows(thresholds: Thresholds, overloads: Sequence[OverloadResult]) -> Iterator[Row]:
    """Yield the drill verdict's goodput, leader change and recovery rows for each overload."""
    minimum = thresholds.goodput_percent
    if not overloads and {minimum, thresholds.recovery_ms, thresholds.leader_changes} != {None}:
        yield Row("overload", "過負荷", "no data", "an overload step", False)
    for each in overloads:
        yield Row(
            "overload",
            "過負荷",
            f"{each.offered:,.0f} requests/s in {each.calls:,.0f} calls/s; "
            f"{each.shed:,} calls shed, {each.timed_out:,} timed out",
        )
        yield Row(
            "goodput under overload",
            "過負荷時の有効スループット",
            f"{each.goodput:,.0f}/s, {each.goodput_ratio:.1%} of the peak of {each.peak:,.0f}/s",
            "" if minimum is None else f">= {minimum:g}%",
            None if minimum is None else is_at_least(100 * each.goodput, minimum * each.peak),
        )
        yield Row(
            "leader changes under overload",
            "過負荷時のリーダー交代",
            str(each.leader_changes),
            *check_limit(each.leader_changes, thresholds.leader_changes),
        )
        recovery_ms = math.inf if each.recovery_s is None else 1000 * each.recovery_s
        yield Row(
            "recovery after overload",
            "過負荷からの回復時間",
            "did not recover" if each.recovery_s is None else f"{recovery_ms:,.0f} ms",
            *check_limit(recovery_ms, thresholds.recovery_ms, " ms"),
        )


def _capacity_rows(summary: RunSummary, evidence_format: int) -> Iterator[Row]:
    """Yield result table rows for the request rate used and each maximum throughput measured."""
    if summary.fit:
        text = sentence(summary.fit).removeprefix("load: ")
        if evidence_format < FIRST_FORMAT:
            text = text.replace("(this machine reached ", "(capacity ")
        yield Row("load", "負荷", text)
    for each in summary.carried:
        value = f"{each.rate:,.0f} requests/s, {each.rate / each.peak:.1f} x the peak"
        yield Row(
            f"carries, {each.state}",
            f"処理能力、{each.state_ja}",
            f"at least {value}; {_describe_limit(each)}" if each.lower_bound else value,
            f">= {each.peak:,.0f}",
            None if each.inconclusive else is_at_least(each.rate, each.peak),
        )


def _describe_limit(capacity: CapacityMeasured) -> str:
    """Say why a capacity is only a lower bound."""
    limit = capacity.limited_by
    return REMEDIES[limit][0] if limit else "limited by the number of terminals"


def _service_rows(thresholds: Thresholds, summary: RunSummary) -> list[Row]:
    """Return result table rows that count the working payment services and operator commands."""
    rows = []
    if summary.services is not None or thresholds.services is not None:
        known = "not asked" if summary.services is None else f"{summary.services} of {len(OFFERED)}"
        least = thresholds.services
        rows.append(
            Row(
                "services still offered",
                "サービス提供",
                known,
                "" if least is None else f">= {least}",
                None if least is None else is_at_least(summary.services or 0, least),
            )
        )
    rows.append(Row("operator steps", "運用者の操作", f"{summary.operator_steps}"))
    return rows


def _duration_row(what: str, what_ja: str, value_ms: float, limit_ms: float | None) -> Row:
    """Build a verdict row for a duration in milliseconds with an optional upper limit."""
    return Row(what, what_ja, f"{value_ms:,.0f} ms", *check_limit(value_ms, limit_ms, " ms"))


def _finding_row(what: str, what_ja: str, finding: Finding | None) -> Row:
    """Build the verdict row for an invariant checker's violation count, which must be 0."""
    if finding is None or finding.verdict is Verdict.UNKNOWN:
        return Row(what, what_ja, "unknown", "0")
    return Row(what, what_ja, str(finding.affected), "0", finding.affected == 0)
