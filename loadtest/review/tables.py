"""The review's tables, shared by the page and the Markdown output. Every cell has a link."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.availability import majority
from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_count, format_duration
from loadtest.evidence.metrics import Spread
from loadtest.reports.compare import seconds
from loadtest.review import modelled, words
from loadtest.review.decision import TargetStatus, is_loss_untested
from loadtest.review.scenarios import (
    CAPACITY,
    DOUBLE_FAILURES,
    SCENARIOS,
    SITE,
    SITE_DURING_OUTAGE,
    STEADY,
    Scenario,
)
from loadtest.review.summary import Attribution, Benefit, Review, System
from loadtest.review.variants import ONE_SITE_APPROVALS
from loadtest.review.words import text
from loadtest.review.yearly import anchor, model_recovers

_AGAINST_MAJORITY: Final = (SITE, *DOUBLE_FAILURES, SITE_DURING_OUTAGE)


@dataclass(frozen=True, slots=True)
class Cell:
    """A figure, and the id of its evidence or assumption. `bad` highlights it.

    `extent` is the range around `value`. `status` says whether it meets its row's target.
    """

    value: BilingualText
    source: str
    details: tuple[BilingualText, ...] = ()
    bad: bool = False
    extent: str = ""
    status: TargetStatus | None = None

    def __str__(self) -> str:
        figure = ", ".join([self.value.en + self.extent, *(each.en for each in self.details)])
        return f"**{text(f'status_{self.status}').en}:** {figure}" if self.status else figure


@dataclass(frozen=True, slots=True)
class Row:
    """A table row. Only attribution tables have a `benefit`, and only the decision a `target`."""

    title: BilingualText
    cells: Sequence[Cell]
    benefit: Benefit | None = None
    target: BilingualText | None = None


def summary(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Build the table of the benefits and costs that the decision table leaves out."""
    columns = [_summary_cells(review.systems[name], estimates[name]) for name in review.columns]
    if review.has_acquirers:
        yield from worst_at_acquirers(review)
    for key in columns[0]:
        yield Row(text(key), [each[key] for each in columns])


def worst_at_acquirers(review: Review) -> Iterator[Row]:
    """Yield the rows for the most charges without a sale, and the most declines, of any run."""
    systems = [review.systems[name] for name in review.columns]
    yield Row(text("worst_without_sale"), list(map(_worst_without_sale_cell, systems)))
    yield Row(text("worst_declines"), list(map(_worst_declines_cell, systems)))


def failures(review: Review) -> Iterator[Row]:
    """Build the table of downtime (RTO) and lost payments (RPO) by failure and topology."""
    for name in review.failures:
        yield Row(
            SCENARIOS[name].title, [failure_cell(review.systems[c], name) for c in review.columns]
        )


def acquirers(review: Review) -> Iterator[Row]:
    """Build the table of charges without a sale and of declines, by failure and topology."""
    for name in review.failures:
        yield Row(
            SCENARIOS[name].title, [_acquirer_cell(review.systems[c], name) for c in review.columns]
        )


def attribution(
    review: Review, change: Attribution, estimates: Mapping[str, Estimate]
) -> Iterator[Row]:
    """Yield table rows of downtime and latency without and with one feature, like a third node."""
    old_and_new_estimates = review.systems[change.without], review.systems[review.design]
    for name, benefit in change.benefits.items():
        yield Row(
            SCENARIOS[name].title,
            [failure_cell(each, name) for each in old_and_new_estimates],
            benefit,
        )
    yield Row(
        text("availability"),
        [yearly_downtime_cell(estimates[each.name]) for each in old_and_new_estimates],
    )
    if change.change.startswith(("third_node", ONE_SITE_APPROVALS)):
        yield from _durability_rows([estimates[each.name] for each in old_and_new_estimates])
    if all(each.p50_ms for each in old_and_new_estimates):
        yield Row(
            text("p50_ms"),
            [cost_cell(each, STEADY, each.p50_ms, " ms") for each in old_and_new_estimates],
        )


def reliable_servers(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Yield table rows of yearly downtime with the old and with the new servers' failure rate.

    The review must include attribution.
    """

    def old_and_new_estimates(name: str) -> tuple[Estimate, Estimate]:
        """Return a system's availability estimates with old servers and with its own servers."""
        return estimates[modelled.with_old_servers(name)], estimates[name]

    rates = (
        f"{each.inputs['node.per_year'].value:g}" for each in old_and_new_estimates(review.design)
    )
    yield Row(text("server_rate"), [Cell(same(each), "input-node.per_year") for each in rates])
    for name in modelled.server_comparison(review):
        yield Row(
            text("yearly_of", name),
            [yearly_downtime_cell(each) for each in old_and_new_estimates(name)],
        )


def against_majority(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Build the table that compares the design with a modelled majority quorum."""
    design, layout = review.systems[review.design], majority.layout()
    for scenario in (each for each in _AGAINST_MAJORITY if each.name in review.failures):
        recovers = model_recovers(majority.MajorityRules(layout), scenario)
        outcome = text("continues" if recovers else "until_repair")
        predicted = Cell(outcome, "availability", bad=not recovers)
        yield Row(scenario.title, [failure_cell(design, scenario.name), predicted])
    old_and_new_estimates = [estimates[review.design], estimates[majority.DEFAULT_NAME]]
    yield Row(text("availability"), [yearly_downtime_cell(each) for each in old_and_new_estimates])
    yield from _durability_rows(old_and_new_estimates)
    sources = anchor(design.name, "topology"), "majority"
    for key, counts in (
        ("servers", (design.servers, len(layout.nodes))),
        ("locations", (len(design.topology.sites), len(layout.sites))),
    ):
        cells = [Cell(same(str(n)), source) for n, source in zip(counts, sources, strict=True)]
        yield Row(text(key), cells)


def unavoidable(estimates: Mapping[str, Estimate]) -> BilingualText | None:
    """Return a sentence giving the yearly downtime that all topologies share; None if it is 0."""
    common_s = min(each.unavoidable_s for each in estimates.values())
    return text("unavoidable", format_duration(float(f"{common_s:.2g}"))) if common_s else None


def reliable_servers_position(review: Review) -> int:
    """Return the index in `review.attribution` of the last third-node comparison, or 0.

    The server reliability table is shown after that comparison. That change is the third node.
    """
    return max(0, sum(each.change.startswith("third_node") for each in review.attribution) - 1)


def _summary_cells(system: System, estimate: Estimate) -> dict[str, Cell]:
    """Build one topology's column of the summary table, by the keys of its rows."""
    capacity = cost_cell(system, CAPACITY, system.capacity, "/s")
    if system.capacity_limits:  # a range would suggest an upper bound
        capacity = replace(capacity, value=text("at_least", capacity.value), extent="")
    return {
        "tolerated_rto": _longest_tolerated_cell(system, wait=False),
        "tolerated_wait": _longest_tolerated_cell(system, wait=True),
        "yearly_lost": Cell(same(format_count(estimate.lost_payments)), "availability"),
        "copies": Cell(same(str(system.topology.copies_min)), anchor(system.name, "topology")),
        "p50_ms": cost_cell(system, STEADY, system.p50_ms, " ms"),
        "capacity": capacity,
    }


def _longest_tolerated_cell(system: System, *, wait: bool) -> Cell:
    """Build the cell for the longest downtime, or wait, in a tolerated failure."""
    if (longest := system.longest_tolerated(wait=wait)) is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    longest_ms, name = longest
    return Cell(same(seconds(longest_ms)), anchor(system.name, name), (SCENARIOS[name].title,))


def failure_cell(system: System, name: str) -> Cell:
    """Build the cell with one failure's downtime and consequences on one topology."""
    if name in system.not_applicable:
        return Cell(text("not_applicable"), anchor(system.name, "topology"))
    if (outcome := system.failures.get(name)) is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    details = (*words.assumed(system, name), *words.consequences(outcome))
    details += (text("not_forced"),) if is_loss_untested(system, name) else ()
    value, extent = words.downtime(outcome), words.downtime_extent(outcome)
    return Cell(value, anchor(system.name, name), details, not outcome.tolerated, extent)


def _acquirer_cell(system: System, name: str) -> Cell:
    """Build the cell with one failure's charges without a sale and declines on one topology."""
    if name in system.not_applicable:
        return Cell(text("not_applicable"), anchor(system.name, "topology"))
    if (outcome := system.acquirer_outcomes.get(name)) is None:
        return _no_acquirer_metrics_cell(system)
    value, *details = words.acquirer_consequences(outcome)
    harm = outcome.most_without_sale + outcome.failover_declines.greatest
    return Cell(
        value, anchor(system.name, name), tuple(details), harm > 0 or not outcome.books_checked
    )


def _worst_without_sale_cell(system: System) -> Cell:
    """Build the cell with the most charges without a sale, and the most yen, of any one run."""
    if not (outcomes := system.acquirer_outcomes):
        return _no_acquirer_metrics_cell(system)
    count, name = max((each.most_without_sale, name) for name, each in outcomes.items())
    unknown = [text("without_sale_unknown")] * any(not e.books_checked for e in outcomes.values())
    if not count:
        value = unknown[0] if unknown else same("0")
        return Cell(value, anchor(system.name, "evidence"), bad=bool(unknown))
    yen = max(e.without_sale_minor.greatest for e in outcomes.values() if e.without_sale_minor)
    details = (text("yen_at_most", yen), *unknown)
    return Cell(same(f"{count:,.0f}"), anchor(system.name, name), details, bad=True)


def _worst_declines_cell(system: System) -> Cell:
    """Build the cell with the most payments that a failover declined in any one run."""
    if not (outcomes := system.acquirer_outcomes):
        return _no_acquirer_metrics_cell(system)
    count, name = max((each.failover_declines.greatest, name) for name, each in outcomes.items())
    source = anchor(system.name, name if count else "evidence")
    details = (text("with_settings", words.format_acquirer_settings(system.topology.acquirers)),)
    return Cell(same(f"{count:,.0f}"), source, details, bad=count > 0)


def _no_acquirer_metrics_cell(system: System) -> Cell:
    """Build the cell of a topology that has no acquirers, or no measurement with them."""
    if system.topology.acquirers:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    return Cell(text("no_acquirers"), anchor(system.name, "topology"))


def cost_cell(system: System, scenario: Scenario, spread: Spread | None, unit: str) -> Cell:
    """Build a table cell with the median and range of a latency or throughput measurement."""
    if spread is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    value = same(f"{spread.median:,.0f}{unit}")
    return Cell(value, anchor(system.name, scenario.name), extent=words.extent(spread))


def yearly_downtime_cell(estimate: Estimate) -> Cell:
    """Build the review table cell that shows a topology's estimated downtime per year."""
    return Cell(same(format_duration(estimate.downtime_s)), "availability")


def _durability_rows(estimates: Sequence[Estimate]) -> Iterator[Row]:
    """Yield the rows for payments lost per year and for time spent on a single copy."""
    lost = (format_count(each.lost_payments) for each in estimates)
    yield Row(text("yearly_lost"), [Cell(same(each), "availability") for each in lost])
    if any(each.single_copy_s for each in estimates):
        times = (format_duration(each.single_copy_s) for each in estimates)
        yield Row(text("single_copy"), [Cell(same(each), "availability") for each in times])
