"""What was understood of a replay file or a rate table."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from deploy.inputs.tables.summary import TableSummary


@dataclass(frozen=True, slots=True)
class Total:
    """The rows of one service and type."""

    count: int
    amount_minor: int


@dataclass(kw_only=True)
class TrafficSummary(TableSummary):
    """The traffic as the file has it, before `--speed`, `--rate` or `--duration` change it."""

    start: str
    end: str
    span_s: float
    peak_per_s: float
    requests: int
    totals: dict[str, Total] = field(default_factory=dict)

    def describe(self) -> list[str]:
        """The summary as lines of text, without the warnings."""
        return [
            *super().describe(),
            f"from {self.start} to {self.end} ({_duration(self.span_s)}), "
            f"peak {self.peak_per_s:,g}/s, {self.requests:,} in all",
            *(f"{kind}: {e.count:,} for {e.amount_minor:,}" for kind, e in self.totals.items()),
        ]


def report_warnings(path: Path, summary: TableSummary, warn: Callable[[str], None]) -> None:
    """Report a table's warnings through `warn`."""
    for warning in summary.warnings:
        warn(f"{path}: {warning}")


def _duration(seconds: float) -> str:
    """Format seconds as hours, minutes and seconds."""
    minutes, rest_s = divmod(round(seconds, 3), 60)
    parts = (minutes // 60, "h"), (minutes % 60, "min"), (rest_s, "s")
    return " ".join(f"{number:,g} {unit}" for number, unit in parts if number) or "0 s"
