"""The wording of checks that drills and load tests share. Nothing is decided from it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.checkers import Finding, Harm, count_harm, harm_of
from loadtest.evidence.charges import Listing
from loadtest.evidence.usage import BLOCKING_REMEDY, QUEUEING_REMEDY, REMEDIES, Limit, Usage
from loadtest.verdicts.checks import MeasuredCheck, Metric, Status

BASELINE: Final = "baseline"
"""The subject of a check whose limit comes from an earlier run."""

LABELS: Final = {
    Metric.APPROVED: "payments approved",
    Metric.DOWNTIME: "downtime (RTO)",
    Metric.OUTAGE: "outage for some customers",
    Metric.P50: "p50",
    Metric.P95: "p95",
    Metric.P99: "p99 from the scheduled start",
    Metric.MAX_LATENCY: "max latency",
    Metric.UNKNOWN: "unknown outcomes at the end",
    Metric.UNSENT: "requests never sent",
    Metric.REFUSED: "refused",
    Metric.REFUSED_PERCENT: "refused",
    Metric.UNDECIDED_PERCENT: "declined without an acquirer's decision",
    Metric.DECLINED_PERCENT: "declined",
    Metric.ERROR_PERCENT: "error rate",
    Metric.SERVED_SHARE: "requested rate",
    Metric.THROUGHPUT: "throughput",
    Metric.SUSTAINED_RATE: "highest sustained rate",
    Metric.FINAL_OUTAGES: "serving after the load",
    Metric.REPLAY_DIFFERENCE: "replayed {}",
    Metric.VIOLATIONS: "{}",
    Metric.SCENARIO_ERRORS: "scenario",
    Metric.CLUSTER_FAULTS: "cluster health",
    Metric.COMPLETED: "load test",
    Metric.EVIDENCE: "evidence",
    Metric.LEDGER_CHECK: "ledger check",
    Metric.OUTSIDE_LIMIT: "limit of the run",
}
"""What drills and load tests call each metric when they print it."""

FOLLOW_UP_HARMS: Final = {
    Harm.LOST_REFUND: BilingualText("lost refunds", "失われた返品"),
    Harm.DUPLICATE_REFUND: BilingualText("duplicate refunds", "二重の返金"),
    Harm.EXCESS_REFUND: BilingualText("sales refunded above their amount", "返品が超過した売上"),
    Harm.EXCESS_CAPTURE: BilingualText(
        "authorisations captured above their amount", "売上確定が超過したオーソリ"
    ),
}
OTHER_HARMS: Final = FOLLOW_UP_HARMS | {
    Harm.OVERDRAFT: BilingualText("overdrawn accounts", "残高を超過した口座"),
    Harm.WRONG_BALANCE: BilingualText("wrong balances", "誤った残高"),
    Harm.WRONG_TOTAL: BilingualText("wrong totals", "誤った合計"),
}
"""The harms that only some runs check."""

HARM_LABELS: Final = {
    Harm.LOST: "lost payments (RPO)",
    Harm.DUPLICATE: "duplicate charges",
    **{harm: label.en for harm, label in OTHER_HARMS.items()},
}

CHECKER_LABELS: Final = {
    "wrong_replay": "wrong responses to retries",
    "stale_read": "stale reads",
    "conservation": "wrong totals or balances",
    "divergence": "differences between replicas",
    "acquirer_books": "differences from the acquirers' books",
}
"""JSON and JUnit keep a checker's own name."""

_NAMES: Final = LABELS | {
    Metric.DOWNTIME: "downtime",
    Metric.P99: "p99 from the intended start",
    Metric.UNKNOWN: "results unknown at the end",
}
"""The released names of a load test's checks in JSON and JUnit, which must not be reworded."""

_SHORT_NAMES: Final = _NAMES | {Metric.P99: "p99", Metric.SUSTAINED_RATE: "sustained rate"}
_THROTTLED_SHARE: Final = 0.01
_UNITS: Final = {"_ms": " ms", "_percent": "%", "_per_s": "/s", "_ratio": " x"}


def unit_of(metric: Metric) -> str:
    """Return what follows a metric's number, such as " ms"."""
    return next((unit for ending, unit in _UNITS.items() if metric.endswith(ending)), "")


def describe_comparison(value: float, limit: float, unit: str) -> str:
    """Format a value and its upper limit."""
    return f"{round(value, 2):,.10g}{unit}, limit {limit:,.10g}{unit}"


def name_check(check: MeasuredCheck) -> str:
    """Return the name of a load test's check in JSON and JUnit."""
    if check.subject == BASELINE:
        return f"{_SHORT_NAMES[check.metric]} against the baseline"
    return _NAMES[check.metric].format(check.subject)


def label_check(check: MeasuredCheck) -> str:
    """Return the label with which a load test's check is printed."""
    if check.metric is Metric.VIOLATIONS and (harm := harm_of(check.subject)):
        return HARM_LABELS[harm]
    if check.metric is Metric.VIOLATIONS and check.subject in CHECKER_LABELS:
        return CHECKER_LABELS[check.subject]
    return name_check(check) if check.subject else LABELS[check.metric]


def describe_check(check: MeasuredCheck, label: str = "") -> str:
    """Format a load test's check as its name or `label`, a colon and its result."""
    text = f"{label or name_check(check)}: {_describe_result(check)}"
    if check.status is Status.DELAYED:
        text += "; measured delay can explain this"
    return text


def _describe_result(check: MeasuredCheck) -> str:
    """Return a check's own wording, or else its value and limit."""
    if check.detail or check.value is None or check.limit is None:
        return check.detail or "no payment completed"
    return describe_comparison(check.value, check.limit, unit_of(check.metric))


def describe_listing(listing: Listing) -> BilingualText:
    """Say when a user's own system listed its charges. A verdict holds only for that moment."""
    if listing.problem:
        return BilingualText(f"not checked: {listing.problem}", f"未検査：{listing.problem}")
    if listing.since == "run":
        return BilingualText("as listed again after the run", "実行後に取り直した一覧による")
    since_ja = "復旧" if listing.since == "repair" else "負荷終了"
    return BilingualText(
        f"as listed {listing.after_s:.1f} s after the {listing.since}",
        f"{since_ja}の {listing.after_s:.1f} 秒後の一覧による",
    )


def count_other_harms(findings: Sequence[Finding]) -> dict[Harm, int | None]:
    """Return the count of each of the `OTHER_HARMS` that a run has checked."""
    checked = {harm_of(finding.checker) for finding in findings}
    return {harm: count_harm(findings, harm) for harm in OTHER_HARMS if harm in checked}


def describe_source(source: Limit, usage: Usage | None) -> str:
    """Say where a run's delay came from, and what to do about it."""
    if source is Limit.MACHINE and usage and usage.throttled_share >= _THROTTLED_SHARE:
        return (
            f"a CPU quota of {usage.quota_cores:g} cores throttled the run; "
            "raise the quota, or lower the rate"
        )
    if source is not Limit.TERMINALS and usage and usage.blocked_ms:
        method = next(iter(usage.blocked_ms))
        return f"your method {method} blocked the event loop; {BLOCKING_REMEDY}"
    if source is not Limit.TERMINALS and usage and usage.queued_ms:
        return f"your client's calls waited for a thread of its thread pool; {QUEUEING_REMEDY}"
    return REMEDIES[source][0]
