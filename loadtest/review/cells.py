"""The form of the review's tables: one figure in a cell, and the caveats below the table."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final, NamedTuple

from deploy.bilingual import BilingualText, same
from loadtest.review import words
from loadtest.review.completion import with_borrowed
from loadtest.review.summary import Review, System
from loadtest.review.targets import TargetStatus
from loadtest.review.words import text
from loadtest.review.yearly import anchor

Language = Callable[[BilingualText], str]
ENGLISH: Final[Language] = attrgetter("en")


class Amount(NamedTuple):
    """A cell's figure as a number, for a spreadsheet."""

    value: float
    unit: str
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, slots=True)
class Cell:
    """A figure, and the id of its evidence or assumption. `bad` highlights it.

    `status` says whether it meets its row's target. `mark` says that it is not a published figure.
    The `detail` is shown below it, such as its range.
    """

    value: BilingualText
    source: str
    bad: bool = False
    status: TargetStatus | None = None
    mark: str = ""
    detail: BilingualText | None = None
    amount: Amount | None = None

    def __str__(self) -> str:
        return replace(self, detail=None).describe(ENGLISH)

    def describe(self, language: Language) -> str:
        """Format the figure on one line, with its detail and status in brackets."""
        remarks = [self.detail, text(f"status_{self.status}") if self.status else None]
        shown = "; ".join(language(each) for each in remarks if each)
        return language(self.value) + self.mark + (f" ({shown})" if shown else "")


@dataclass(frozen=True, slots=True)
class Row:
    """A table row. Its `subtitle` is a target, a topology or a condition."""

    title: BilingualText
    cells: Sequence[Cell]
    subtitle: BilingualText | None = None

    @property
    def label(self) -> str:
        """The English title and subtitle on one line."""
        return self.describe(ENGLISH)

    def describe(self, language: Language) -> str:
        """Format the title and subtitle on one line."""
        return "; ".join(language(each) for each in (self.title, self.subtitle) if each)


@dataclass(frozen=True, slots=True)
class Table:
    """A table. `key` is its id on the page and its title in words.toml.

    `notes` are needed to read the figures; short output leaves out the `background`. The page
    shows `captions` below the headings, by their English text.
    """

    key: str
    corner: BilingualText
    heads: Sequence[BilingualText]
    rows: Sequence[Row]
    notes: Sequence[BilingualText] = ()
    background: Sequence[BilingualText] = ()
    captions: Mapping[str, Sequence[BilingualText]] = field(default_factory=dict)

    def select(self, *columns: int) -> Table:
        """Return the table with only these columns."""
        rows = [replace(row, cells=[row.cells[each] for each in columns]) for row in self.rows]
        return replace(self, heads=[self.heads[each] for each in columns], rows=rows)

    def without_mark(self, mark: str) -> Table:
        """Return the table without a footnote mark in its cells."""
        rows = []
        for row in self.rows:
            cells = [replace(cell, mark=cell.mark.replace(mark, "")) for cell in row.cells]
            rows.append(replace(row, cells=cells))
        return replace(self, rows=rows)


def design_first(review: Review, names: Iterable[str]) -> list[System]:
    """Return the systems in the order of display, so that a narrow screen shows the design."""
    ordered = dict.fromkeys((review.design, *names))
    return [with_borrowed(review, name) for name in ordered]


def comparison_mark(review: Review, *systems: System) -> str:
    """Return the footnote marks of a figure that compares these systems."""
    return words.origin_marks(review, (each for one in systems for each in one.origins.values()))


def measured_cell(
    review: Review, system: System, scenario: str, value: BilingualText | str, *, bad: bool = False
) -> Cell:
    """Build the cell of a figure from one scenario, linked to the runs that measured it."""
    measured_on = next(run.name for run in system.runs if scenario in run.observations)
    mark = words.origin_marks(review, [system.origins[scenario]])
    shown = same(value) if isinstance(value, str) else value
    return Cell(shown, anchor(measured_on, scenario), bad=bad, mark=mark)


def unmeasured_cell(system: System, scenario: str = "") -> Cell:
    """Build the cell of a figure that a system lacks."""
    if scenario in system.not_applicable:
        return Cell(text("not_applicable"), anchor(system.name, "topology"))
    return Cell(text("not_measured"), anchor(system.name, "evidence"))


def modelled_cell(value: str) -> Cell:
    """Build the cell of a figure from the yearly model."""
    return Cell(same(value), "availability")
