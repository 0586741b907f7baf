"""How many seeds the simulator takes to find each mutant, and by what."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Final

from loadtest.mutants import catalogue
from loadtest.mutants.mutant import Mutant, planted
from loadtest.reports.markdown import Markers, markdown
from loadtest.simulator import run
from loadtest.simulator.generator import season_of

MARKERS: Final = Markers(
    "<!-- mutants: made by `kessai mutants --write` -->",
    "<!-- mutants: end -->",
)

_HEADS: Final = (
    "mutant",
    "rule",
    "what is wrong",
    "days needed",
    "found by",
    "in seed",
    "after",
)


@dataclass(frozen=True, slots=True)
class Row:
    """One bug: found on the last of `days`, the one of `seed`, by `invariant` at `at_ms`; or not
    found, and then `invariant` is ""."""

    name: str
    rule: str
    wrong: str
    days: int
    seed: int = 0
    invariant: str = ""
    at_ms: float = 0.0
    words: str = ""

    @property
    def cells(self) -> tuple[str, ...]:
        """As in the table."""
        found = f"more than {self.days}", "NOBODY", "", ""
        if self.invariant:
            after = f"{self.at_ms / 1000:.1f} s"
            found = str(self.days), self.invariant, str(self.seed), after
        return (f"`{self.name}`", self.rule, self.wrong, *found)


def seek(name: str, first: int, budget: int) -> Row:
    """Play days with this bug planted until it is found, `budget` at most: those of the seeds from
    `first` on, but for those of other seasons than the mutant's.

    A day that also goes wrong without the bug does not count as finding it.
    """
    mutant = catalogue.find(name)
    for days, seed in enumerate(_seeds(mutant, first, budget), 1):
        with planted(mutant):
            violation = run.play_seed(seed).violation
        if violation is not None and run.play_seed(seed).violation is None:
            found = violation.invariant, violation.at_ms, violation.words
            return Row(name, mutant.rule, mutant.wrong, days, seed, *found)
    return Row(name, mutant.rule, mutant.wrong, budget)


def _seeds(mutant: Mutant, first: int, budget: int) -> Iterable[int]:
    fits = mutant.seasons
    return islice((s for s in count(first) if not fits or season_of(s).name in fits), budget)


def search(names: Iterable[str], *, first: int, budget: int, jobs: int) -> Iterator[Row]:
    """One row for each mutant named, in that order; `budget` seeds at most for each."""
    one = partial(seek, first=first, budget=budget)
    if jobs == 1:
        yield from map(one, names)
    else:
        with run.processes(jobs) as pool:
            yield from pool.map(one, names)


def table(rows: Sequence[Row]) -> list[str]:
    """In Markdown."""
    return markdown(_HEADS, [row.cells for row in rows])
