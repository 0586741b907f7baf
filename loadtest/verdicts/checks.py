"""A check is a metric, a value and a limit."""

import enum
from dataclasses import dataclass, field

from deploy.bilingual import BilingualText
from loadtest.checkers import Finding, Verdict
from loadtest.evidence.metrics import Figures
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import is_at_least, is_at_most
from loadtest.verdicts.metrics import Metric, Trait
from loadtest.verdicts.words import phrase


class Status(enum.StrEnum):
    """The result of a check.

    DELAYED: it would be met without the measured delay. UNKNOWN: it has no result. VOID: it was
    missed, but depends on something that the run did not do.
    """

    MET = "met"
    MISSED = "missed"
    DELAYED = "delayed"
    UNKNOWN = "unknown"
    VOID = "void"

    @property
    def ruling(self) -> Ruling:
        """The best verdict that a run with such a check can get."""
        return {Status.MET: Ruling.PASS, Status.MISSED: Ruling.FAIL}.get(self, Ruling.INCONCLUSIVE)


@dataclass(frozen=True, slots=True)
class MeasuredCheck:
    """One measurement and its inclusive limit. `subject` tells apart several of one metric.

    `value` is None if it was not measured or has no bound. `without_delay` is the value that made
    the check DELAYED. The rest is for display only: `detail` words the whole result in English, and
    `reading` words the value without its limit, where the number alone would not do.
    """

    metric: Metric
    status: Status
    value: float | None = None
    limit: float | None = None
    subject: str = ""
    without_delay: float | None = None
    detail: str = field(default="", compare=False)
    reading: BilingualText | None = field(default=None, compare=False)

    @property
    def key(self) -> tuple[Metric, str]:
        """What identifies the check in its run."""
        return self.metric, self.subject


def compare(
    metric: Metric,
    value: float | None,
    limit: float,
    subject: str = "",
    detail: str = "",
    reading: BilingualText | None = None,
) -> MeasuredCheck:
    """Check a value against its limit. A value that was not measured misses every limit."""
    is_met = is_at_least(value, limit) if metric.has(Trait.MINIMUM) else is_at_most(value, limit)
    status = Status.MET if is_met else Status.MISSED
    return MeasuredCheck(metric, status, value, limit, subject, detail=detail, reading=reading)


def compare_limited(
    *measurements: tuple[Metric, float | None, float | None], subject: str = ""
) -> list[MeasuredCheck]:
    """Check each metric, value and limit, leaving out those without a limit."""
    return [
        compare(metric, value, limit, subject)
        for metric, value, limit in measurements
        if limit is not None
    ]


def check_downtime(figures: Figures, limit_ms: float, subject: str = "") -> MeasuredCheck:
    """Check the longest downtime. An outage that never ended misses every limit."""
    if not figures.payments:
        return compare(Metric.DOWNTIME, None, limit_ms, subject)
    if figures.downtime_ongoing:
        reading = phrase("not_resumed", figures.longest_gap_ms)
        return compare(Metric.DOWNTIME, None, limit_ms, subject, reading.en, reading)
    return compare(Metric.DOWNTIME, figures.longest_gap_ms, limit_ms, subject)


def limit_or_default(metric: Metric, given: float | None = None) -> float:
    """Return the user's limit, or else the one that drills and load tests share."""
    limit = metric.definition.default_limit if given is None else given
    assert limit is not None, f"{metric} has no default limit"
    return limit


def without_result(metric: Metric, detail: str) -> MeasuredCheck:
    """Return a check that keeps a run from passing, for the reason in `detail`."""
    return MeasuredCheck(metric, Status.UNKNOWN, detail=detail)


def check_finding(finding: Finding) -> MeasuredCheck:
    """Turn a checker's finding into a check."""
    statuses = {Verdict.PASS: Status.MET, Verdict.FAIL: Status.MISSED}
    remarks = "".join(f"; {text}" for text in (*finding.problems[:1], *finding.notes))
    reading = phrase("found_of_compared", finding.affected, finding.looked_at, remarks)
    return MeasuredCheck(
        Metric.VIOLATIONS,
        statuses.get(finding.verdict, Status.UNKNOWN),
        value=None if finding.verdict is Verdict.UNKNOWN else finding.affected,
        limit=0,
        subject=finding.checker,
        detail=reading.en,
        reading=reading,
    )
