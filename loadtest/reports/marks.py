"""Places the wrong payments, affected customers and servers of an own system on its timeline."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from loadtest.client.history import History, Result
from loadtest.evidence.losses import WrongPayment
from loadtest.evidence.plots import Plot, PlotLine
from loadtest.reports.model import Mark, Timeline, WrongExample

_MAX_SERVERS: Final = 5
"""More notes than this are not the names of servers."""

_LEAST_GAP_S: Final = 0.5
_MAX_MARKS: Final = 100
_EXAMPLES: Final = 5


def add_marks(
    timeline: Timeline,
    began_ms: float,
    history: History,
    wrong: Sequence[WrongPayment],
    affected: Iterable[tuple[float, float]],
) -> Timeline:
    """Return the timeline with its marks. `affected` has the wait of each affected customer."""
    times: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    for note, told_ms in _list_servers(history):
        times["server", note].append((told_ms, told_ms))
    times["affected", ""] += affected
    lost: Counter[int] = Counter()
    for balance, _ in wrong:
        if (at_ms := balance.told_ms) is not None:
            times["lost" if balance.excess < 0 else "duplicate", ""].append((at_ms, at_ms))
            lost[int((at_ms - began_ms) // 1000)] += balance.excess < 0
    gap_s = max(_LEAST_GAP_S, timeline.length_s / _MAX_MARKS)
    marks = (
        mark
        for (kind, who), spans in times.items()
        for mark in _join(kind, who, _to_seconds(spans, began_ms, timeline.length_s), gap_s)
    )
    seconds = (replace(each, lost=min(each.settled, lost[each.at_s])) for each in timeline.seconds)
    return replace(timeline, marks=tuple(marks), seconds=tuple(seconds))


def list_examples(wrong: Iterable[WrongPayment], began_ms: float) -> tuple[WrongExample, ...]:
    """Return the wrong payments that were sent first."""
    first = heapq.nsmallest(_EXAMPLES, wrong, key=lambda e: (e.balance.sent_ms or 0, e.balance.id))
    return tuple(
        WrongExample(
            each.id,
            None if each.told_ms is None else round((each.told_ms - began_ms) / 1000, 3),
            each.attempts,
            each.note,
            f"{each.kind} {each.describe_result()}",
        )
        for each, _ in first
    )


def place_plots(plots: Iterable[Plot], began_unix_ms: float) -> tuple[Plot, ...]:
    """Return the plots with their times in seconds since the load began."""

    def shift(line: PlotLine) -> PlotLine:
        points = ((round(at_s - began_unix_ms / 1000, 3), value) for at_s, value in line.points)
        return PlotLine(line.label, tuple(points))

    return tuple(Plot(each.query, tuple(map(shift, each.lines)), each.remark) for each in plots)


def _list_servers(history: History) -> list[tuple[str, float]]:
    """Return the note and time of each approval, if the notes are few enough to name servers."""
    approvals = [
        (line.exchange.note, line.heard_ms)
        for line in history.heard
        if line.result is Result.OK and line.exchange and line.exchange.note
    ]
    return approvals if len({note for note, _ in approvals}) <= _MAX_SERVERS else []


def _to_seconds(
    spans: Iterable[tuple[float, float]], began_ms: float, length_s: float
) -> list[tuple[float, float]]:
    def convert(at_ms: float) -> float:
        return round(min(length_s, max(0.0, (at_ms - began_ms) / 1000)), 3)

    return sorted((convert(from_ms), convert(to_ms)) for from_ms, to_ms in spans)


def _join(kind: str, who: str, spans: Iterable[tuple[float, float]], gap_s: float) -> list[Mark]:
    """Join sorted spans that are less than `gap_s` apart, and count them."""
    marks: list[Mark] = []
    for from_s, until_s in spans:
        if marks and from_s - marks[-1].until_s < gap_s:
            last = marks[-1]
            marks[-1] = Mark(last.from_s, max(last.until_s, until_s), kind, last.payments + 1, who)
        else:
            marks.append(Mark(from_s, until_s, kind, 1, who))
    return marks
