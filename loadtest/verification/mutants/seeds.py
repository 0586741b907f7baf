"""Searches for the first simulation seed that detects each mutant."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Final

from loadtest.reports.markdown import Markers, markdown
from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.mutant import Mutant, applied
from loadtest.verification.simulator import run
from loadtest.verification.simulator.faults.generator import profile_of

MARKERS: Final = Markers(
    "<!-- mutants: made by `kessai mutants --write` -->",
    "<!-- mutants: end -->",
)

_HEADS: Final = (
    "mutant",
    "rule",
    "bug",
    "runs",
    "detected by",
    "seed",
    "virtual time",
)


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of searching simulation seeds for one mutant.

    `days` is the number of runs. In the last one, `seed` violated `invariant` at `at_ms` with the
    message `words`. `invariant` is "" if the mutant survived. The field names are JSON keys.
    """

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
        """The cells of this result's table row."""
        found = f"more than {self.days}", "SURVIVED", "", ""
        if self.invariant:
            after = f"{self.at_ms / 1000:.1f} s"
            found = str(self.days), self.invariant, str(self.seed), after
        return (f"`{self.name}`", self.rule, self.wrong, *found)


def search_seeds(name: str, first: int, budget: int) -> SearchResult:
    """Simulate the mutant until it is detected, trying at most `budget` seeds from `first`.

    Skips seeds outside the mutant's fault profiles. A seed that also fails without the mutant is
    not a detection.
    """
    mutant = catalogue.find(name)
    run_seed = partial(run.run_seed, acquirers=mutant.acquirers, retention=mutant.retention)
    for days, seed in enumerate(_candidate_seeds(mutant, first, budget), 1):
        with applied(mutant):
            violation = run_seed(seed).violation
        if violation is not None and run_seed(seed).violation is None:
            found = violation.invariant, violation.at_ms, violation.words
            return SearchResult(name, mutant.rule, mutant.wrong, days, seed, *found)
    return SearchResult(name, mutant.rule, mutant.wrong, budget)


def _candidate_seeds(mutant: Mutant, first: int, budget: int) -> Iterable[int]:
    """Yield up to `budget` simulator seeds whose mix of faults can expose this deliberate bug."""
    fits = mutant.profiles
    return islice((s for s in count(first) if not fits or profile_of(s).name in fits), budget)


def search(names: Iterable[str], *, first: int, budget: int, jobs: int) -> Iterator[SearchResult]:
    """For each deliberate bug, search for a simulator seed that detects it.

    Tries at most `budget` seeds for each.
    """
    one = partial(search_seeds, first=first, budget=budget)
    if jobs == 1:
        yield from map(one, names)
    else:
        with run.worker_pool(jobs) as pool:
            yield from pool.map(one, names)


def table(rows: Sequence[SearchResult]) -> list[str]:
    """Format a Markdown table of each deliberate bug's search for a seed that detects it."""
    return markdown(_HEADS, [row.cells for row in rows])


def catalogue_summary() -> list[str]:
    """Format the manual's count of the simulated mutants and of the rules that they break."""
    rules = {each.rule for each in catalogue.SIMULATED}
    return [f"Its {len(catalogue.SIMULATED)} mutants break {len(rules)} invariants and rules."]
