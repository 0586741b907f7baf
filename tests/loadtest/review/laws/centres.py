"""Draws payment centres, and runs the review for them."""

import random
import tempfile
from dataclasses import dataclass, replace
from functools import cache, cached_property, lru_cache
from pathlib import Path

from msgspec import structs

from loadtest.availability.assumptions import Business, Prices, Targets, load_assumptions
from loadtest.review import change_table, choice_file, modelled, published
from loadtest.review.borrowing import agree
from loadtest.review.combined import combine
from loadtest.review.conclusion import conclusion, tone
from loadtest.review.decision import decide
from loadtest.review.observations import Capacity, Impact
from loadtest.review.scenarios import SCENARIOS

OLD, NEW, PAIR = "legacy-2node", "renewed-3node", "renewed-2node-one-copy"
ITEMS = ("server", "switch", "site", "link", "witness")
SEEDS_PER_BLOCK = 40
"""The seeds of a block share their runs, operator and failure rates, which are slow to model."""

LIMITS = {  # from strict to relaxed
    "rto_s": [0.3, 1.3, 1.63, 5, 60, 900, 7200, 86_400],
    "rpo_s": [0, 2, 5, 10, 3600],
    "availability_percent": [99.9995, 99.99935, 99.9993, 99.999, 99.998, 99.99, 99.9],
    "p99_ms": [5, 9, 18, 20, 50, 300],
    "peak_per_s": [20_000, 2000, 1300, 1150, 1000, 600, 100],
}


@dataclass(frozen=True)
class Runs:
    """The published runs, without those that a `(topology, scenario)` in `dropped` could borrow.

    The capacity of each topology in `bounded` is a lower bound without a share, as in format 8.
    If they are `lucky`, no run lost a payment or needed a forced failover.
    """

    dropped: tuple[tuple[str, str], ...] = ()
    bounded: tuple[tuple[str, float], ...] = ()
    lucky: bool = False


@dataclass(frozen=True)
class Centre:
    """`present_prices` are those that differ in the present system. `own_file` adds a column.

    The servers of each topology in `worn` fail far more often than the others.
    """

    runs: Runs
    response_s: float
    targets: Targets
    business: Business
    prices: dict[str, int]
    present_prices: dict[str, int]
    worn: tuple[str, ...] = ()
    own_file: bytes = b""

    def with_targets(self, **limits):
        return replace(self, targets=structs.replace(self.targets, **limits))


def draw(seed):
    block, rng = random.Random(f"block {seed // SEEDS_PER_BLOCK}"), random.Random(seed)

    def draw_yen(highest):
        return 0 if rng.random() < 0.12 else round(10 ** rng.uniform(3, highest))

    limits = {key: rng.choice(values) for key, values in LIMITS.items() if rng.random() < 0.4}
    prices = {item: draw_yen(7.5) for item in ITEMS}
    present = {item: rng.choice([0, round(prices[item] * rng.uniform(0, 1.3))]) for item in ITEMS}
    costs = (draw_yen(9.5), draw_yen(6)) if rng.random() < 0.85 else (None, None)
    return Centre(
        _draw_runs(block) if seed // SEEDS_PER_BLOCK % 2 else Runs(),
        block.choice([60, 600, 1800, 10_800]),
        Targets(**limits, overlapping_failures=rng.random() < 0.25),
        Business("JPY", *costs),
        prices,
        {item: yen for item, yen in present.items() if rng.random() < 0.35},
        worn=((), (), (OLD,), (NEW,), ())[seed // SEEDS_PER_BLOCK % 5],
    )


def _draw_runs(rng):
    runs = _load_published()[1]
    measured = sorted({(run.name, scenario) for run in runs for scenario in run.observations})
    names = sorted({run.name for run in runs if run.capacity})
    bounded = [(name, rng.uniform(400, 1400)) for name in names] if rng.random() < 0.5 else []
    return Runs(tuple(rng.sample(measured, rng.choice([1, 2, 4, 8]))), tuple(bounded))


@cache
def _load_published():
    return published.load()


@lru_cache(maxsize=64)
def _build_review(subset, own_file):
    plan, runs = _load_published()
    topologies, bounds = plan.all_topologies(), dict(subset.bounded)
    kept = []
    for run in runs:
        found = dict(run.observations)
        if run.capacity and run.name in bounds:
            found["capacity"] = Capacity(bounds[run.name], lower_bound=True)
        if subset.lucky:
            impacts = {key: each for key, each in found.items() if isinstance(each, Impact)}
            found |= {key: structs.replace(e, lost=0, forced=False) for key, e in impacts.items()}
        for name, scenario in subset.dropped:
            if agree(SCENARIOS[scenario], topologies[name], run.topology):
                found.pop(scenario, None)
        kept.append(structs.replace(run, observations=found))
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "ours.toml")).write_bytes(own_file)
        return combine((plan, kept), unmeasured=[str(path)] if own_file else [])


@cache
def _assume(response_s, worn):
    tables = {"operator": {"response_s": response_s}, "traffic": {"payments_per_s": 100}}
    assumed = load_assumptions().with_tables(tables)
    return structs.replace(assumed, topology={name: {"node": {"per_year": 40}} for name in worn})


@lru_cache(maxsize=64)
def _estimate(subset, own_file, response_s, worn):
    return modelled.estimates(_build_review(subset, own_file), _assume(response_s, worn))


class Answer:
    """What the review says to a centre."""

    def __init__(self, centre):
        self.centre = centre
        self.review = _build_review(centre.runs, centre.own_file)
        self.estimates = _estimate(centre.runs, centre.own_file, centre.response_s, centre.worn)
        rates = _assume(centre.response_s, centre.worn)
        present = rates.topology.get(OLD, {}) | {"prices": centre.present_prices}
        assumed = structs.replace(
            rates,
            targets=centre.targets,
            business=centre.business,
            prices=Prices(**centre.prices),
            topology=rates.topology | {OLD: present},
        )
        self.decision = decide(self.review, self.estimates, assumed)
        self.choice = self.decision.candidates[self.decision.subject]

    @cached_property
    def paragraphs(self):
        return [each.en for each in conclusion(self.review, self.estimates, self.decision)]

    @cached_property
    def note(self):
        """The text below the table of purchases."""
        return change_table.changes(self.review, self.decision).notes[0].en

    @property
    def text(self):
        return " ".join((*self.paragraphs, self.note))

    @property
    def colour(self):
        return tone(self.review, self.decision)

    @cached_property
    def file(self):
        """The content of the topology file that the review writes for its choice."""
        with tempfile.TemporaryDirectory() as folder:
            return Path(folder, choice_file.write(self.decision, Path(folder))).read_bytes()

    @cached_property
    def with_all_runs(self):
        """The answer to the same centre, had every run been measured."""
        return self if self.centre.runs == Runs() else Answer(replace(self.centre, runs=Runs()))
