"""Each figure beside its limit, as the terminal and the pages show a drill or a load test."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from deploy.bilingual import BilingualText, same
from loadtest.checkers import Finding
from loadtest.drills.verdict.rows import Row, name_harms
from loadtest.evidence.losses import Loss
from loadtest.evidence.ruling import Ruling
from loadtest.reports.words import filled, join_words
from loadtest.verdicts.checks import MeasuredCheck, Status
from loadtest.verdicts.harms import count_harms
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.text import format_checked_value, format_limit, label_check
lazy from loadtest.drills.verdict.result import RunResult


class FigureRow(NamedTuple):
    """A figure for display. `ruling` is None if it was not judged."""

    label: BilingualText
    value: BilingualText
    limit: str = ""
    ruling: Ruling | None = None
    is_main: bool = True

    @property
    def is_limited(self) -> bool:
        """Whether it has a limit, or was judged without one."""
        return bool(self.limit) or self.ruling is not None


def list_drill_rows(
    rows: Iterable[Row], findings: Sequence[Finding], losses: Sequence[Loss]
) -> list[FigureRow]:
    """Return the rows of a drill's verdict."""
    rulings = {True: Ruling.PASS, False: Ruling.FAIL, None: None}
    return [
        FigureRow(
            BilingualText(row.label, row.what_ja),
            same(row.value),
            row.limit,
            rulings[row.good],
            is_main=row.is_main or row.good is False,
        )
        for row in name_harms(rows, findings, losses)
    ]


def list_load_rows(result: RunResult) -> list[FigureRow]:
    """Return a row for each check of a load test."""
    if result.measured_checks:
        return [to_row(result, check) for check in result.measured_checks]
    return list_drill_rows(result.rows, (), ())  # evidence before format 6 has only their texts


def to_row(result: RunResult, check: MeasuredCheck) -> FigureRow:
    """Return the row of a load test's check, under the names of the harms that it has found."""
    findings = [finding for finding in result.findings if finding.checker == check.subject]
    harms = [harm.label for harm in count_harms(findings, result.losses) if harm.count]
    value = format_checked_value(check)
    if check.status is Status.DELAYED:
        value = filled("delay_explains", value)
    label = join_words(harms, " and ") if harms else label_check(check)
    if check.metric is Metric.SERVED_SHARE and result.peak and result.workload:
        # The rate of a replay's workload is its mean. That of any other is its peak.
        is_replay = result.workload.profile == "replay"
        peak_per_s = result.peak.offered_per_s if is_replay else result.workload.rate
        label = filled("rate_with_peak", label, round(peak_per_s, 2))
    return FigureRow(label, value, format_limit(check), check.status.ruling)
