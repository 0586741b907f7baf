"""Formats a comparison as Markdown."""

import datetime
import platform
from collections.abc import Iterator
from typing import Final

from loadtest.reports.compare import count, gap, services, verdict
from loadtest.reports.markdown import Markers, escape_markdown, markdown
from loadtest.reports.model import Comparison, ComparisonCell, ComparisonRow
from loadtest.reports.words import filled, word
from loadtest.runs.machine_load import count_cores

TABLE: Final = Markers(
    "<!-- before and after: made by `kessai compare --write` -->",
    "<!-- before and after: end -->",
)
_DOWNTIME: Final = "downtime (RTO)"
_HEADS: Final = (
    "drill",
    "",
    "verdict",
    _DOWNTIME,
    "lost payments (RPO)",
    "duplicates",
    "unknown",
    "services",
    "operator steps",
)


def sentence(comparison: Comparison) -> str:
    """Summarise in one line how the old and the new topology did in the drills."""
    assert comparison.renewal is not None, "a comparison of before and after"
    return f"**{comparison.renewal.sentence.en}**"


def lines(comparison: Comparison, played: datetime.date, *, downtime: bool = True) -> list[str]:
    """Format the old and new topology's drill results as Markdown lines, with or without times."""
    renewal = comparison.renewal
    assert renewal is not None, "a comparison of before and after"
    unplayed = [escape_markdown(f"- {name}: not run: {why}") for name, why in renewal.unplayed]
    worse = [
        f"{word('worse').en}:",
        "",
        *(f"- {escape_markdown(each.en)}" for each in renewal.worse),
        "",
    ]
    rows = [row for line in comparison.lines for row in _before_and_after_rows(line)]
    shown = [column for column, head in enumerate(_HEADS) if downtime or head != _DOWNTIME]
    heads, *body = ([row[column] for column in shown] for row in (_HEADS, *rows))
    return [
        "",
        sentence(comparison),
        "",
        *markdown(heads, body),
        "",
        *unplayed,
        "",
        *(worse if renewal.worse else ()),
        f"Run on {played:%d %B %Y}; nodes, etcd and terminals all on {machine()}. To reproduce:",
        "",
        "```sh",
        f"./{renewal.command}",
        "```",
        "",
    ]


def machine() -> str:
    """Describe this machine, for the note under the comparison table."""
    try:
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError, KeyError:
        system = platform.system()
    cores = count_cores()
    return f"a machine with {cores} processor core{'s' if cores != 1 else ''} ({system})"


def _before_and_after_rows(line: ComparisonRow) -> Iterator[tuple[str, ...]]:
    """Yield one drill's two table rows: its results on the old and on the new topology."""
    names = (escape_markdown(line.title.en), f"`{line.name}`")
    for name, side, cell in zip(names, ("before", "**after**"), line.cells, strict=True):
        yield name, side, *_result_columns(cell)


def _result_columns(cell: ComparisonCell) -> tuple[str, ...]:
    """Format one drill's results on one topology as table cells."""
    if not cell.reports:
        said = filled("absent", cell.absent).en if cell.absent else word("not_played").en
        return escape_markdown(said), *[""] * 6
    return (
        verdict(cell).en.lower(),
        gap(cell),
        count(cell.lost),
        count(cell.doubled),
        count(cell.unknown),
        services(cell),
        f"{cell.operator_steps}",
    )
