"""Shows a replayed file in a report: its rows in the table, and its clock on the latency plot."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.client.history import History
from loadtest.evidence.breakdown import SlowRequest
from loadtest.evidence.replay_rows import RowsHeader, read_header
from loadtest.load.times import format_time
from loadtest.reports.words import word

_COLUMNS: Final = ("line", "id", "terminal", "time")
_DAY_S: Final = 86_400


def add_row_columns(
    table: Sequence[Sequence[BilingualText]], requests: Sequence[SlowRequest]
) -> list[Sequence[BilingualText]]:
    """Insert the file's columns after the keys of a table of `requests`, except empty ones."""
    columns = [
        (word(f"row_{name}"), *(_cell(request, name) or same("–") for request in requests))
        for name in _COLUMNS
        if any(_cell(request, name) for request in requests)
    ]
    return [
        (key, *(column[number] for column in columns), *others)
        for number, (key, *others) in enumerate(table)
    ]


def _cell(request: SlowRequest, column: str) -> BilingualText | None:
    """Format one field of a request's row, with control characters as escapes."""
    if request.row is None:
        return word("row_setup") if request.is_setup and column == "line" else None
    text = str(getattr(request.row, column))
    shown = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
    return same(shown) if shown else None


@dataclass(frozen=True, slots=True)
class FileClock:
    """The clock of a replayed file, whose first row was due `began_s` after the load began."""

    replay: RowsHeader
    began_s: float

    def label(self, at_s: float) -> str:
        """Return the file's time at `at_s` into the load; empty outside the file's time range."""
        replay = self.replay
        file_s = replay.start_s + round((at_s - self.began_s) * replay.speed, 3)
        if not replay.start_s <= file_s <= replay.end_s:
            return ""
        text = format_time(replay.time_kind, file_s)
        if replay.time_kind != "a date and time":
            return text
        spans_days = replay.end_s - replay.start_s >= _DAY_S
        return text[len("YYYY-") : -len(":SS")] if spans_days else text.partition(" ")[2]


def find_file_clock(folder: Path, history: History, began_ms: float) -> FileClock | None:
    """Return the clock of the file that a run replayed; None if it sent no row."""
    if (replay := read_header(folder)) is None:
        return None
    due_ms = (
        each.intended_ms
        for each in history.intents
        if replay.terminal_number(each.request.terminal) is not None
    )
    first_ms = min(due_ms, default=None)
    # Workers begin a few milliseconds apart, which must not hide the label at 0 s.
    return None if first_ms is None else FileClock(replay, round((first_ms - began_ms) / 1000, 1))
