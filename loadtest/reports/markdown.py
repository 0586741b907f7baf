"""Builds Markdown tables and updates the generated sections of documents."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Markers:
    """The pair of HTML comments that delimits a generated section of a Markdown document."""

    begin: str
    end: str

    def fill(self, document: str, lines: Sequence[str]) -> str:
        """Return `document` with the text between the begin and end markers replaced by `lines`.

        Raises `ValueError` if a marker is missing.
        """
        head, begin, rest = document.partition(self.begin)
        _, end, tail = rest.partition(self.end)
        if not (begin and end):
            raise ValueError(f"the document lacks the lines {self.begin} and {self.end}")
        return "\n".join((f"{head}{self.begin}", *lines, f"{self.end}{tail}"))

    def update(self, path: Path, lines: Sequence[str]) -> None:
        """Replace the marked section of the Markdown file at `path` with `lines`.

        Raises `OSError` or `ValueError`.
        """
        path.write_text(self.fill(path.read_text(encoding="utf-8"), lines), encoding="utf-8")


def markdown(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """The lines of a Markdown table."""
    return [_table_row(heads), "|" + "---|" * len(heads), *map(_table_row, rows)]


def escape_markdown(text: str) -> str:
    """Escape user text as one line of Markdown that renders literally."""
    return re.sub(r"([\\`*_\[\]<>&~$])", r"\\\1", " ".join(text.splitlines()))


def _table_row(cells: Sequence[str]) -> str:
    """Format cells as one Markdown table row, escaping pipe characters."""
    return f"| {' | '.join(cell.replace('|', '&#124;') for cell in cells)} |"
