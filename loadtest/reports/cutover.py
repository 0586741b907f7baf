"""Puts the drills of a user's old and new system side by side, without I/O."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from deploy.bilingual import BilingualText
from loadtest.evidence.downtime import DowntimeEnd
from loadtest.evidence.ruling import worst
from loadtest.reports.compare import compare, summarise_upgrade
from loadtest.reports.model import Comparison, ComparisonCell, ComparisonRow, DrillReport, Timeline
from loadtest.reports.scales import share_scales
from loadtest.reports.words import filled, paragraph


def compare_systems(reports: Sequence[DrillReport]) -> Comparison:
    """Give each system a column, in the order of `reports`. Of two, the first is the old one."""
    reports = _name_apart(reports)
    comparison = compare(reports, tuple(dict.fromkeys(report.system for report in reports)))
    if len(comparison.columns) != 2:
        return comparison
    notes = [note for line in comparison.lines for note in _describe_differences(line)]
    summary = summarise_upgrade(comparison, notes)
    # A pass only means that the limits were met, so the conclusion names these too.
    waited = sum(line.cells[1].gap_ended is DowntimeEnd.REPAIR for line in comparison.lines)
    counts = {"new_needed_repair": waited, "new_is_worse": len(summary.worse)}
    remarks = [filled(key, count) for key, count in counts.items() if count]
    summary = replace(summary, sentence=paragraph([summary.sentence, *remarks]))
    return replace(comparison, renewal=summary)


def _name_apart(reports: Sequence[DrillReport]) -> list[DrillReport]:
    """Add the file's path to a name that several files have, so that their runs are not merged."""
    paths: defaultdict[str, set[str]] = defaultdict(set)
    for report in reports:
        paths[report.system].add(report.own_system.path if report.own_system else "")
    return [
        replace(report, system=f"{report.system} ({report.own_system.path})")
        if report.own_system and len(paths[report.system]) > 1
        else report
        for report in reports
    ]


def _describe_differences(line: ComparisonRow) -> Iterator[BilingualText]:
    """Warn if a drill's runs had different loads or limits, which makes them hard to compare."""
    reports = [report for cell in line.cells for report in cell.reports]
    if len({(report.rate, report.terminals, report.gap_limit_ms) for report in reports}) > 1:
        yield filled("other_conditions", line.name)


def list_timelines(line: ComparisonRow) -> list[tuple[DrillReport, Timeline]]:
    """Return each system's worst run of a drill, with its timeline on shared axes."""
    reports = [_find_worst(cell) for cell in line.cells if cell.reports]
    scaled = [share_scales(report, reports) for report in reports]
    return [(report, report.timeline) for report in scaled if report.timeline]


def _find_worst(cell: ComparisonCell) -> DrillReport:
    """Return the run with the worst verdict, then the most wrong charges and the most downtime."""
    ruling = worst(report.ruling for report in cell.reports)

    def rank(report: DrillReport) -> tuple[bool, int, float]:
        """Rank a run; higher is worse."""
        outcome = report.outcome
        wrong = (outcome.lost or 0) + (outcome.doubled or 0)
        return report.ruling is ruling, wrong, outcome.worst_ms or 0.0

    return max(cell.reports, key=rank)
