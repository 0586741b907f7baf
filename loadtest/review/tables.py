"""The review's tables, shared by the page and the Markdown output. Every cell has a link."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.availability import majority
from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_count, format_duration
from loadtest.evidence.metrics import Spread
from loadtest.reports.compare import seconds
from loadtest.reports.markdown import escape_markdown, markdown
from loadtest.reports.model import DowntimeEnd
from loadtest.review import modelled, words
from loadtest.review.scenarios import (
    CAPACITY,
    DOUBLE_FAILURES,
    DURING_MAINTENANCE,
    DURING_OUTAGE,
    LEADER,
    LEADER_HANGS,
    SCENARIOS,
    SITE,
    SITE_DURING_OUTAGE,
    SITE_HANGS,
    STEADY,
    SWITCH,
    Scenario,
)
from loadtest.review.summary import Attribution, Benefit, Outcome, Review, System
from loadtest.review.words import text
from loadtest.review.yearly import anchor, model_recovers

_SUMMARY: Final = (
    "tolerated",
    "worst_rto",
    "worst_rpo",
    "tolerated_rto",
    "tolerated_wait",
    "yearly",
    "copies",
    "servers",
    "p50_ms",
    "p99_ms",
    "capacity",
)
_HEADLINE: Final = (
    LEADER,
    LEADER_HANGS,
    SWITCH,
    SITE,
    SITE_HANGS,
    DURING_MAINTENANCE,
    DURING_OUTAGE,
    SITE_DURING_OUTAGE,
)
_AGAINST_MAJORITY: Final = (SITE, *DOUBLE_FAILURES, SITE_DURING_OUTAGE)


@dataclass(frozen=True, slots=True)
class Cell:
    """A figure, and the id of its evidence or assumption. `bad` highlights it.

    `extent` is the range around `value`.
    """

    value: BilingualText
    source: str
    details: tuple[BilingualText, ...] = ()
    bad: bool = False
    extent: str = ""

    def __str__(self) -> str:
        return ", ".join([self.value.en + self.extent, *(each.en for each in self.details)])


@dataclass(frozen=True, slots=True)
class Row:
    """A table row. Only attribution tables have a `benefit`."""

    title: BilingualText
    cells: Sequence[Cell]
    benefit: Benefit | None = None


def summary(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Build the summary table: each topology's fault tolerance, downtime and cost."""
    columns = [_summary_cells(review.systems[name], estimates[name]) for name in review.columns]
    for key, *cells in zip(_SUMMARY, *columns, strict=True):
        yield Row(text(key), cells)
        if key == "worst_rpo" and review.has_acquirers:
            systems = [review.systems[name] for name in review.columns]
            yield Row(text("worst_without_sale"), list(map(_worst_without_sale_cell, systems)))
            yield Row(text("worst_declines"), list(map(_worst_declines_cell, systems)))


def failures(review: Review) -> Iterator[Row]:
    """Build the table of downtime (RTO) and lost payments (RPO) by failure and topology."""
    for name in review.failures:
        yield Row(
            SCENARIOS[name].title, [_failure_cell(review.systems[c], name) for c in review.columns]
        )


def acquirers(review: Review) -> Iterator[Row]:
    """Build the table of charges without a sale and of declines, by failure and topology."""
    for name in review.failures:
        yield Row(
            SCENARIOS[name].title, [_acquirer_cell(review.systems[c], name) for c in review.columns]
        )


def acquirers_as_markdown(review: Review) -> list[str]:
    """Format the table of charges without a sale and of declines as Markdown."""
    return _markdown_table([text("acquirers").en, *review.columns], acquirers(review))


def attribution(
    review: Review, change: Attribution, estimates: Mapping[str, Estimate]
) -> Iterator[Row]:
    """Yield table rows of downtime and latency without and with one feature, like a third node."""
    old_and_new_estimates = review.systems[change.without], review.systems[review.design]
    for name, benefit in change.benefits.items():
        yield Row(
            SCENARIOS[name].title,
            [_failure_cell(each, name) for each in old_and_new_estimates],
            benefit,
        )
    yield Row(
        text("yearly"),
        [_yearly_downtime_cell(estimates[each.name]) for each in old_and_new_estimates],
    )
    if change.change.startswith("third_node"):
        yield from _durability_rows([estimates[each.name] for each in old_and_new_estimates])
    if all(each.p50_ms for each in old_and_new_estimates):
        yield Row(
            text("p50_ms"),
            [_cost_cell(each, STEADY, each.p50_ms, " ms") for each in old_and_new_estimates],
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
            [_yearly_downtime_cell(each) for each in old_and_new_estimates(name)],
        )


def against_majority(review: Review, estimates: Mapping[str, Estimate]) -> Iterator[Row]:
    """Build the table that compares the design with a modelled majority quorum."""
    design, layout = review.systems[review.design], majority.layout()
    for scenario in (each for each in _AGAINST_MAJORITY if each.name in review.failures):
        recovers = model_recovers(majority.MajorityRules(layout), scenario)
        outcome = text("continues" if recovers else "until_repair")
        predicted = Cell(outcome, "availability", bad=not recovers)
        yield Row(scenario.title, [_failure_cell(design, scenario.name), predicted])
    old_and_new_estimates = [estimates[review.design], estimates[majority.DEFAULT_NAME]]
    yield Row(text("yearly"), [_yearly_downtime_cell(each) for each in old_and_new_estimates])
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


def as_markdown(review: Review, estimates: Mapping[str, Estimate]) -> list[str]:
    """Format the review's conclusion and all its tables as Markdown."""
    lines = _conclusion(review)
    lines += _markdown_table([text("metric").en, *review.columns], summary(review, estimates))
    for bound in words.capacity_bounds(review):
        lines += [escape_markdown(bound.en), ""]
    if note := unavoidable(estimates):
        lines += [note.en, ""]
    if review.failures:
        lines += _markdown_table([text("failure").en, *review.columns], failures(review))
        lines += acquirers_as_markdown(review) if review.has_acquirers else []
    for index, change in enumerate(review.attribution):
        heads = [text(key).en for key in (change.change, "without", "with", "buys")]
        body = [
            [*_row_as_text(row), text(row.benefit).en if row.benefit else ""]
            for row in attribution(review, change, estimates)
        ]
        lines += [*markdown(heads, body), ""]
        if index == reliable_servers_position(review):
            heads = [text(key).en for key in ("reliable_servers", "without", "with")]
            lines += _markdown_table(heads, reliable_servers(review, estimates))
    alternative = f"{majority.DEFAULT_NAME} ({text('modelled_only').en})"
    heads = [text("majority").en, review.design, alternative]
    lines += _markdown_table(heads, against_majority(review, estimates))
    return [*lines, words.conditions(review).en, ""] if review.runs else lines


def reliable_servers_position(review: Review) -> int:
    """Return the index in `review.attribution` of the last third-node comparison, or 0.

    The server reliability table is shown after that comparison. That change is the third node.
    """
    return max(0, sum(each.change.startswith("third_node") for each in review.attribution) - 1)


def headline(review: Review, estimates: Mapping[str, Estimate]) -> list[str]:
    """Format the review's conclusion and main table for the README.

    The table has the first column, the design without its third node, and the design. Its failures
    include the design's worst ones.
    """
    pairs = (each.without for each in review.attribution if each.change == "third_node")
    names = list(dict.fromkeys((review.columns[0], *pairs, review.design)))
    systems, design = [review.systems[name] for name in names], review.systems[review.design]
    shown = {each.name for each in _HEADLINE}
    shown |= {worst[1] for wait in (False, True) if (worst := design.longest_tolerated(wait=wait))}
    shown |= {name for name, each in design.failures.items() if not each.tolerated}
    rows = [Row(text("tolerated"), [worst_cases(each)[0] for each in systems])]
    rows += [
        Row(SCENARIOS[name].title, [_failure_cell(each, name) for each in systems])
        for name in review.failures
        if name in shown
    ]
    rows += [
        Row(text("yearly"), [_yearly_downtime_cell(estimates[name]) for name in names]),
        Row(text("p50_ms"), [_cost_cell(each, STEADY, each.p50_ms, " ms") for each in systems]),
    ]
    return [*_conclusion(review), *_markdown_table([text("failures").en, *names], rows)]


def _conclusion(review: Review) -> list[str]:
    """Return the review's conclusion as Markdown: headline, worst case, method and warnings."""
    design = review.systems[review.design]
    answer = [f"**{escape_markdown(words.headline(design).en)}**"]
    answer += [escape_markdown(each.en) for each in words.worst_case(design)]
    return [*answer, "", *notes_as_markdown(review)]


def notes_as_markdown(review: Review) -> list[str]:
    """Format the review's provenance and warnings as Markdown paragraphs."""
    notes = [f"{words.provenance(review).en}.", *(each.en for each in words.warnings(review))]
    return [line for note in notes for line in (escape_markdown(note), "")]


def _markdown_table(heads: Sequence[str], rows: Iterable[Row]) -> list[str]:
    """Format a review table as Markdown lines, followed by a blank line."""
    return [*markdown(list(map(escape_markdown, heads)), list(map(_row_as_text, rows))), ""]


def _row_as_text(row: Row) -> list[str]:
    """Return a review table row's English title and cells as Markdown strings."""
    return [escape_markdown(row.title.en), *map(str, row.cells)]


def _summary_cells(system: System, estimate: Estimate) -> Iterator[Cell]:
    """Yield one topology's cells of the review's summary table, from top to bottom."""
    yield from worst_cases(system)
    yield _longest_tolerated_cell(system, wait=False)
    yield _longest_tolerated_cell(system, wait=True)
    yield _yearly_downtime_cell(estimate)
    yield Cell(same(str(system.topology.copies_min)), anchor(system.name, "topology"))
    yield Cell(same(str(system.servers)), anchor(system.name, "topology"))
    yield _cost_cell(system, STEADY, system.p50_ms, " ms")
    yield _cost_cell(system, STEADY, system.p99_ms, " ms")
    capacity = _cost_cell(system, CAPACITY, system.capacity, "/s")
    if system.capacity_limits:  # a range would suggest an upper bound
        capacity = replace(capacity, value=text("at_least", capacity.value), extent="")
    yield capacity


def _longest_tolerated_cell(system: System, *, wait: bool) -> Cell:
    """Build the cell for the longest downtime, or wait, in a tolerated failure."""
    if (longest := system.longest_tolerated(wait=wait)) is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    longest_ms, name = longest
    return Cell(same(seconds(longest_ms)), anchor(system.name, name), (SCENARIOS[name].title,))


def worst_cases(system: System) -> list[Cell]:
    """Build one topology's table cells for failures tolerated, worst downtime and worst loss."""
    found, everything = system.failures, anchor(system.name, "evidence")
    if not found:
        return [Cell(text("not_measured"), everything)] * 3
    slowest = max(
        found,
        key=lambda n: (
            found[n].ended_by is DowntimeEnd.NEVER,
            found[n].ended_by is DowntimeEnd.REPAIR,
            found[n].downtime_ms.greatest,
        ),
    )
    lost, lossiest = max((each.lost.greatest, name) for name, each in found.items())
    lag_s = max(site.batch_every_ms for site in system.topology.sites) / 1000
    worst = found[slowest]
    worst = replace(worst, downtime_ms=Spread.of([worst.downtime_ms.greatest]))
    unchecked = not all(each.ledgers_checked for each in found.values())
    loss_details = (text("assumed_lag", lag_s),) if lag_s else ()
    cells = [
        Cell(text("count_of", system.tolerated, len(found)), everything),
        Cell(
            words.downtime(worst),
            anchor(system.name, slowest),
            (SCENARIOS[slowest].title, *_operator_delay_note(system, worst)),
            not worst.tolerated,
        ),
        Cell(
            same(f"{lost:,.0f}"),
            anchor(system.name, lossiest) if lost else everything,
            details=loss_details + ((text("loss_unknown"),) if unchecked else ()),
            bad=lost > 0 or unchecked,
        ),
    ]
    gaps = (text("unmeasured", len(system.not_measured)),) if system.not_measured else ()
    return [replace(cell, details=cell.details + gaps) for cell in cells]


def _operator_delay_note(system: System, outcome: Outcome) -> tuple[BilingualText, ...]:
    """Return a note on the assumed operator response time, if an operator ended the downtime."""
    manual = outcome.ended_by is DowntimeEnd.OPERATORS
    return (text("assumed_response", system.topology.operators.decide_s),) if manual else ()


def _failure_cell(system: System, name: str) -> Cell:
    """Build the cell with one failure's downtime and consequences on one topology."""
    if name in system.not_applicable:
        return Cell(text("not_applicable"), anchor(system.name, "topology"))
    if (outcome := system.failures.get(name)) is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    details = (*_operator_delay_note(system, outcome), *words.consequences(outcome))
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
    return Cell(same(f"{count:,.0f}"), source, bad=count > 0)


def _no_acquirer_metrics_cell(system: System) -> Cell:
    """Build the cell of a topology that has no acquirers, or no measurement with them."""
    if system.topology.acquirers:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    return Cell(text("no_acquirers"), anchor(system.name, "topology"))


def _cost_cell(system: System, scenario: Scenario, spread: Spread | None, unit: str) -> Cell:
    """Build a table cell with the median and range of a latency or throughput measurement."""
    if spread is None:
        return Cell(text("not_measured"), anchor(system.name, "evidence"))
    value = same(f"{spread.median:,.0f}{unit}")
    return Cell(value, anchor(system.name, scenario.name), extent=words.extent(spread))


def _yearly_downtime_cell(estimate: Estimate) -> Cell:
    """Build the review table cell that shows a topology's estimated downtime per year."""
    return Cell(same(format_duration(estimate.downtime_s)), "availability")


def _durability_rows(estimates: Sequence[Estimate]) -> Iterator[Row]:
    """Yield the rows for payments lost per year and for time spent on a single copy."""
    lost = (format_count(each.lost_payments) for each in estimates)
    yield Row(text("yearly_lost"), [Cell(same(each), "availability") for each in lost])
    if any(each.single_copy_s for each in estimates):
        times = (format_duration(each.single_copy_s) for each in estimates)
        yield Row(text("single_copy"), [Cell(same(each), "availability") for each in times])
