"""Aggregates drill reports across repeated runs and topologies, without I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from deploy.bilingual import BilingualText, same
from deploy.downtime import OUTAGE_MS
from loadtest.evidence.metrics import Spread
from loadtest.evidence.ruling import Ruling, worst
from loadtest.reports.model import (
    Comparison,
    ComparisonCell,
    ComparisonRow,
    DowntimeEnd,
    DrillReport,
    UpgradeSummary,
)
from loadtest.reports.words import filled, word

_LONGER: Final = 2.0
_LONGER_MS: Final = 300.0
"""Noise margin: downtime is a regression only if it grows by this factor and this amount."""


def gap_ended(cell: ComparisonCell) -> BilingualText | None:
    """Return text on what ended an outage, such as an operator; None if brief or automatic."""
    longest = cell.worst_ms or cell.gap_ms
    if longest is None or longest.greatest < OUTAGE_MS or cell.gap_ended is DowntimeEnd.ITSELF:
        return None
    return word(f"ended_{cell.gap_ended}")


def verdict(cell: ComparisonCell) -> BilingualText:
    """Format a drill's verdict on one topology, with the pass count if it was repeated."""
    ruling, runs = word(cell.ruling.value), len(cell.reports)
    return ruling if runs == 1 else filled("repeated_verdict", ruling, cell.passed, runs)


def gap(cell: ComparisonCell) -> str:
    """Describe, in English, a drill's downtime on one topology and what ended it."""
    ended = gap_ended(cell)
    return seconds(cell.gap_ms) + (f", {ended.en}" if ended else "")


def services(cell: ComparisonCell) -> str:
    """Format the number of available payment services, or a dash if they were not probed."""
    return "–" if cell.services is None else filled("of_seven", cell.services).en


def seconds(value: float | Spread | None) -> str:
    """Format milliseconds as seconds, and a spread as min / median / max."""
    if value is None:
        return "–"
    if isinstance(value, Spread):
        if value.least == value.greatest:
            return seconds(value.median)
        least, middle, most = (e / 1000.0 for e in (value.least, value.median, value.greatest))
        return f"{least:,.2f} / {middle:,.2f} / {most:,.2f} s"
    return f"{value / 1000.0:,.2f} s"


def count(value: int | None) -> str:
    """Format a count, or a dash if it is unknown."""
    return "–" if value is None else f"{value:,}"


_HARDEST_FIRST: Final = (
    DowntimeEnd.NEVER,
    DowntimeEnd.REPAIR,
    DowntimeEnd.OPERATORS,
    DowntimeEnd.ITSELF,
)


def compare(
    reports: Sequence[DrillReport],
    columns: Sequence[str] = (),
    lacking: Mapping[tuple[str, str], str] = {},
) -> Comparison:
    """Arrange drill reports in a table with one row per drill and one column per topology.

    Without `columns`, all reports share one column. `lacking` maps (drill, topology) to the missing
    equipment for which the drill was skipped.
    """
    columns = tuple(columns) or ("",)
    return Comparison(
        columns, tuple(_comparison_row(each, columns, lacking) for each in _group_by_drill(reports))
    )


def before_after(
    reports: Sequence[DrillReport],
    columns: tuple[str, str],
    *,
    command: str,
    decide_s: float | None = None,
    lacking: Mapping[tuple[str, str], str] = {},
    unplayed: Sequence[tuple[str, str]] = (),
) -> Comparison:
    """Build the table of drill results on an old and a new topology, with any regressions.

    `decide_s` is the assumed operator response time of the old system.
    """
    found = compare(reports, columns, lacking)
    notes = [word("same_timings" if _same_timings(reports) else "other_timings")]
    topologies = (report.topology for report in reports if report.topology)
    if postgres := next((each.postgres for each in topologies if each.postgres), None):
        each = postgres.patroni
        notes = [filled("patroni_timings", each.ttl_s, each.loop_wait_s, each.retry_timeout_s)]
    if decide_s is not None:
        notes.append(filled("people_decide", f"{decide_s:g}"))
    renewal = replace(summarise_upgrade(found, notes), command=command, unplayed=tuple(unplayed))
    return replace(found, renewal=renewal)


def summarise_upgrade(comparison: Comparison, notes: Sequence[BilingualText]) -> UpgradeSummary:
    """Conclude a comparison of an old and a new system, and list what has become worse."""
    before, after = ([line.cells[number] for line in comparison.lines] for number in (0, 1))
    worse = tuple(filter(None, map(_describe_regressions, comparison.lines)))
    return UpgradeSummary(_summary_sentence(before, after), "", worse, tuple(notes))


def _same_timings(reports: Sequence[DrillReport]) -> bool:
    """Whether each drill ran with the same timings on every topology."""
    return all(
        len({each.topology.timings for each in repeats if each.topology}) < 2
        for repeats in _group_by_drill(reports)
    )


def _group_by_drill(reports: Iterable[DrillReport]) -> list[list[DrillReport]]:
    """Group drill reports by drill name and preloaded payments, in order of first appearance."""
    found: dict[tuple[str, int], list[DrillReport]] = {}
    for report in reports:
        found.setdefault((report.name, report.settled), []).append(report)
    return list(found.values())


def _comparison_row(
    reports: Sequence[DrillReport], columns: Sequence[str], lacking: Mapping[tuple[str, str], str]
) -> ComparisonRow:
    """Build one drill's row of the comparison, with a cell per topology."""
    name = reports[0].name
    cells = tuple(
        _comparison_cell(
            [report for report in reports if column in ("", report.system)],
            lacking.get((name, column), ""),
        )
        for column in columns
    )
    return ComparisonRow(name, reports[0].title, cells)


def _comparison_cell(reports: Sequence[DrillReport], absent: str) -> ComparisonCell:
    """Aggregate the repeated runs of one drill on one topology."""
    if not reports:
        return ComparisonCell(absent=absent)
    outcomes = [report.outcome for report in reports]
    services = [outcome.services for outcome in outcomes if outcome.services is not None]
    endings = {outcome.gap_ended for outcome in outcomes}
    return ComparisonCell(
        reports=tuple(reports),
        ruling=worst(report.ruling for report in reports),
        passed=sum(report.ruling is Ruling.PASS for report in reports),
        gap_ms=Spread.of_known([outcome.gap_ms for outcome in outcomes]),
        lost=_worst([outcome.lost for outcome in outcomes]),
        doubled=_worst([outcome.doubled for outcome in outcomes]),
        unknown=_worst([outcome.unknown for outcome in outcomes]),
        services=min(services, default=None),
        operator_steps=max(outcome.operator_steps for outcome in outcomes),
        gap_ended=next(each for each in _HARDEST_FIRST if each in endings),
        affected=_worst([outcome.affected for outcome in outcomes]),
        wrong_follow_ups=_worst([outcome.wrong_follow_ups for outcome in outcomes]),
        worst_ms=Spread.of_known([outcome.worst_ms for outcome in outcomes]),
    )


def _describe_regressions(line: ComparisonRow) -> BilingualText | None:
    """Describe a drill's regressions; None if there are none."""
    before, after = line.cells
    if not before.reports or not after.reports:
        return None
    found: list[tuple[str, BilingualText, BilingualText]] = []
    if (before.ruling, after.ruling) == (Ruling.PASS, Ruling.FAIL):
        found.append(("verdict", verdict(before), verdict(after)))
    is_judged = after.ruling is not Ruling.INCONCLUSIVE  # otherwise slowness may be the machine's
    if is_judged and before.worst_ms and after.worst_ms:
        most, least = before.worst_ms.greatest, after.worst_ms.least
        if least > _LONGER * most and least > most + _LONGER_MS:
            gaps = same(seconds(before.worst_ms)), same(seconds(after.worst_ms))
            found.append(("no_settlement", *gaps))
    for name, old, new, worse in (
        ("settlements_lost", before.lost, after.lost, 1),
        ("doubled_short", before.doubled, after.doubled, 1),
        ("wrong_follow_ups", before.wrong_follow_ups, after.wrong_follow_ups, 1),
        ("unknown_at_end", before.unknown, after.unknown if is_judged else None, 1),
        ("services", before.services, after.services, -1),
        ("operator_steps", before.operator_steps, after.operator_steps, 1),
    ):
        if old is not None and new is not None and (new - old) * worse > 0:
            found.append((name, same(count(old)), same(count(new))))
    if not found:
        return None
    en = ", ".join(f"{_in_sentence(name)} {old.en} → {new.en}" for name, old, new in found)
    ja = "、".join(f"{word(name).ja} {old.ja} → {new.ja}" for name, old, new in found)
    return filled("regressions", line.title, line.name, BilingualText(en, ja))


def _in_sentence(name: str) -> str:
    """Return an English heading with its first letter in lower case, for use in a sentence.

    Acronyms such as RTO later in the heading are kept.
    """
    heading = word(name).en
    return heading[0].lower() + heading[1:]


def _summary_sentence(
    before: Sequence[ComparisonCell], after: Sequence[ComparisonCell]
) -> BilingualText:
    """Summarise the old and new topology's results in one sentence."""
    new, old = _summarise_column(after), _summarise_column(before)
    if any(report.operations for cell in (*before, *after) for report in cell.reports):
        return filled("two_procedures_result", new, old)
    return filled("upgrade_result", new, old)


def _summarise_column(column: Sequence[ComparisonCell]) -> BilingualText:
    """Describe one topology's passed drills, lost payments and duplicate charges."""
    applicable = [cell for cell in column if not cell.absent]
    passed = sum(cell.ruling is Ruling.PASS for cell in applicable)
    counts = [(cell.lost, cell.doubled) for cell in applicable]
    # Not a sum: several drills can provoke the same event, such as a forced failover.
    lost = max((count or 0 for count, _ in counts), default=0)
    doubled = max((count or 0 for _, count in counts), default=0)
    # An inconclusive run must not be reported as having lost nothing.
    conclusive = [cell for cell in applicable if cell.ruling is not Ruling.INCONCLUSIVE]
    unclear = len(applicable) - sum(None not in (cell.lost, cell.doubled) for cell in conclusive)
    en, ja = (
        f"{passed} of {len(applicable)} drills passed",
        f" {len(applicable)} 件中 {passed} 件合格",
    )
    losses = (loss for cell in applicable for report in cell.reports for loss in report.losses)
    if not all(loss.is_whole for loss in losses) and (lost or doubled):
        en += f", up to {lost:,} payments charged too little and {doubled:,} too much per drill"
        ja += f"、訓練 1 件あたり最大で計上不足 {lost:,} 件、計上過大 {doubled:,} 件"
    elif lost or doubled:
        en += f", up to {lost:,} lost payments and {doubled:,} duplicate charges per drill"
        ja += f"、訓練 1 件あたり最大で消失 {lost:,} 件、二重計上 {doubled:,} 件"
    elif applicable and not unclear:
        en, ja = en + ", no lost payments", ja + "、消失・二重計上なし"
        if any(report.own_system for cell in applicable for report in cell.reports):
            en += " or duplicate charges"
    if wrong := max((cell.wrong_follow_ups or 0 for cell in applicable), default=0):
        en += f", up to {wrong:,} wrong refunds or captures"
        ja += f"、誤った返品・売上確定は最大 {wrong:,} 件"
    if affected := max((cell.affected or 0 for cell in applicable), default=0):
        en += f", and up to {affected:,} customers affected"
        ja += f"、影響を受けた顧客は最大 {affected:,} 人"
    if unclear:
        en += f" ({unclear} inconclusive)"
        ja += f"（{unclear} 件は判定不能）"
    return BilingualText(en, ja)


def _worst(values: Sequence[int | None]) -> int | None:
    """Return the maximum of a count over repeated drill runs; None if any run's is unknown."""
    known = [value for value in values if value is not None]
    return max(known) if len(known) == len(values) else None
