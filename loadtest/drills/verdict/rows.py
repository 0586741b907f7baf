"""The rows of a drill verdict's table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from loadtest.checkers import Finding, Harm
from loadtest.evidence.losses import Loss
from loadtest.verdicts.checks import MINIMUMS, MeasuredCheck, Metric, Status
from loadtest.verdicts.harms import count_harms
from loadtest.verdicts.text import HARM_LABELS, LABELS, unit_of

_LABELS: Final = {
    "time terminals could not settle": LABELS[Metric.DOWNTIME],
    "approvals lost": HARM_LABELS[Harm.LOST],
    "double effects": HARM_LABELS[Harm.DUPLICATE],
    "results unknown at the deadline": "timeouts",
    "results unknown at the end": LABELS[Metric.UNKNOWN],
    "payments not served": "requests without a response",
    "answered": "responses",
    "p50 / p99 from the intended start": "latency p50 / p99",
    "longest wait while disturbed": "max latency during faults",
    "from the repair to the next settlement": "recovery time after repair",
    "services still offered": "services available",
    "carries": "capacity",
}


@dataclass(frozen=True, slots=True)
class Row:
    """One metric in a verdict's table, with its threshold (`limit`) and whether that was met.

    `what` identifies the row in JSON and in sealed evidence, so it must not be reworded; display
    `label` instead. `good` is None if there is no threshold.
    """

    what: str
    what_ja: str
    value: str
    limit: str = ""
    good: bool | None = None

    @property
    def label(self) -> str:
        """The verdict row's English name for display."""
        metric, comma, state = self.what.partition(", ")
        return _LABELS.get(metric, metric) + comma + state


def name_harms(
    rows: Iterable[Row], findings: Sequence[Finding], losses: Sequence[Loss]
) -> list[Row]:
    """Return the rows to display, in which each harm has its own. The sealed ones have sums."""
    if not losses:
        return list(rows)
    harms = {harm.label.en: harm for harm in count_harms(findings, losses)}
    shown: list[Row] = []
    end = 0
    for row in rows:
        shown.append(row)
        if harm := harms.pop(row.label, None):
            end = len(shown)
            if harm.count is not None:
                shown[-1] = replace(row, value=str(harm.count), good=not harm.count)
    shown[end:end] = [Row(e.label.en, e.label.ja, str(e.count), "0", False) for e in harms.values()]
    return shown


class RowMaker:
    """Fills in the threshold and result of rows from a drill's decided checks."""

    def __init__(self, checks: Iterable[MeasuredCheck], *, shows_void: bool) -> None:
        """`shows_void` marks a miss that does not count as a miss, as older evidence did."""
        self.checks = {each.key: each for each in checks}
        self._good = {Status.MET: True, Status.MISSED: False}
        if shows_void:
            self._good[Status.VOID] = False
        self.delayed: list[Row] = []

    def make(
        self,
        metric: Metric,
        what: str,
        what_ja: str,
        value: str,
        limit: str = "",
        subject: str = "",
    ) -> Row:
        """Return the row of a metric, with a threshold if it has a check. `limit` rewords that."""
        check = self.checks.get((metric, subject))
        if check is None:
            return Row(what, what_ja, value)
        row = Row(
            what, what_ja, value, limit or _describe_limit(check), self._good.get(check.status)
        )
        if check.status is Status.DELAYED:
            self.delayed.append(row)
        return row


def _describe_limit(check: MeasuredCheck) -> str:
    """Format a check's limit, such as "<= 800 ms"."""
    sign = ">=" if check.metric in MINIMUMS else "<="
    unit = unit_of(check.metric)
    if unit in ("%", " x"):
        return f"{sign} {check.limit:g}{unit}"
    if not check.limit and check.metric not in MINIMUMS:
        return "0"
    return f"{sign} {check.limit:,.0f}{unit.removesuffix('/s')}"
