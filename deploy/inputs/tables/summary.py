"""What a reader understood of a table, for `kessai validate` and the commands that use the file."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import ClassVar, Final

from deploy.inputs.values import quote
from deploy.plurals import count_of

FILTERED_BY: Final = "filtered by"
"""The start of the reason for skipping a row that a `keep` or `skip` rule leaves out."""
IGNORED_BY_RULE: Final = "ignored by --map"

_EXAMPLES: Final = 5


@dataclass(slots=True)
class Lines:
    """A number of lines, and the first few of them."""

    count: int = 0
    first: list[int] = field(default_factory=list)

    def add(self, line: int) -> None:
        """Count one more input line, and remember the first few line numbers as examples."""
        self.count += 1
        if len(self.first) < _EXAMPLES:
            self.first.append(line)

    def __str__(self) -> str:
        more = f" and {self.count - _EXAMPLES:,} more" if self.count > _EXAMPLES else ""
        return f"line{'s' if self.count > 1 else ''} {', '.join(map(str, self.first))}{more}"


@dataclass(frozen=True, slots=True)
class UnreadPart:
    """A sheet that has data and was not read. With `may_hold_rows`, it may continue the table."""

    IGNORED: ClassVar[str] = IGNORED_BY_RULE

    place: str
    reason: str
    may_hold_rows: bool = False

    def __str__(self) -> str:
        return f"{self.place}: {self.reason}"


@dataclass(kw_only=True)
class TableSummary:
    """`columns` has the heading that each column was read from. `skipped` is keyed by reason.

    The other headings are in `ruled_columns` if a rule names them. Those in `ignored_columns` need
    none, because their columns are empty.
    `warnings` also has the text of each part in `unread` that no rule ignores.
    """

    format: str
    columns: dict[str, str]
    ignored_columns: list[str]
    rows: int
    skipped: dict[str, Lines]
    warnings: list[str]
    unread: list[UnreadPart] = field(default_factory=list)
    ruled_columns: list[str] = field(default_factory=list)

    def describe(self) -> list[str]:
        """The summary as lines of text, without the warnings."""
        skipped = sum(each.count for each in self.skipped.values())
        reasons = "; ".join(f"{reason}: {lines}" for reason, lines in self.skipped.items())
        columns = (
            name if name == heading else f"{name} from {quote(heading)}"
            for name, heading in self.columns.items()
        )
        return [
            f"{count_of(self.rows, 'row')} read, {skipped:,} skipped"
            + (f" ({reasons})" if reasons else ""),
            f"{self.format}; columns: {', '.join(columns)}",
            *(
                [f"not read: {', '.join(each.place for each in self.unread)}"]
                if self.unread
                else []
            ),
        ]

    def describe_left_out(self) -> list[str]:
        """Describe the rows that each rule leaves out, for a command that prints no summary."""
        return [
            f"{count_of(lines.count, 'row')} left out ({reason}: {lines})"
            for reason, lines in self.skipped.items()
            if reason.startswith((FILTERED_BY, IGNORED_BY_RULE))
        ]


def describe_loss(amounts: Iterable[float | None]) -> str:
    """Say what a suggested rule leaves out, given each row's amount if it has one."""
    rows, yen = 0, 0.0
    for amount in amounts:
        rows += 1
        yen += abs(amount or 0)
    return count_of(rows, "row") + (f" for {yen:,.0f} yen" if yen else "")
