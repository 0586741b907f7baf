"""The tables behind the decision, shared by the page, the terminal and the Markdown output."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.availability import majority
from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_count
from loadtest.client.services import OFFERED
from loadtest.evidence.metrics import Spread
from loadtest.reports.model import DowntimeEnd
from loadtest.review import capacity, modelled, words
from loadtest.review.cells import (
    Cell,
    Row,
    Table,
    design_first,
    measured_cell,
    modelled_cell,
    unmeasured_cell,
)
from loadtest.review.endings import model_recovers
from loadtest.review.scenarios import (
    CAPACITY,
    DOUBLE_FAILURES,
    SCENARIOS,
    SITE,
    SITE_DURING_OUTAGE,
    STANDBY_OUTAGE_S,
    STEADY,
)
from loadtest.review.summary import (
    MAX_ADDED_LATENCY_MS,
    MAX_DOWNTIME_MS,
    MAX_WAIT_MS,
    Attribution,
    Benefit,
    Outcome,
    Review,
    System,
)
from loadtest.review.targets import is_loss_untested
from loadtest.review.words import joined, text
from loadtest.review.yearly import anchor
from loadtest.review.yearly_cells import format_time

_AGAINST_MAJORITY: Final = (SITE, *DOUBLE_FAILURES, SITE_DURING_OUTAGE)
_NO_FIGURE: Final = "–"

_Format = Callable[[Outcome], BilingualText | str]


def measured(review: Review) -> list[Table]:
    """Build those tables of the columns' measurements that have any rows."""
    found = [failures(review), consequences(review), acquirers(review)]
    outcomes = [each for name in review.columns for each in review.systems[name].failures.values()]
    if any(each.repair_ms for each in outcomes):
        parts = _by_failure(review, "repairs", _format_parts)
        # Runs of earlier releases did not record the two parts.
        rows = [row for row in parts.rows if any(e.value.en != _NO_FIGURE for e in row.cells)]
        found.append(dataclasses.replace(parts, rows=rows))
    if any(each.runs > 1 for each in outcomes):
        found.append(_by_failure(review, "ranges", _format_downtime_range))
    found += [_by_failure(review, "waits", _format_longest_wait), steady_state(review)]
    return [each for each in found if each.rows]


def alternatives(review: Review, estimates: Mapping[str, Estimate]) -> list[Table]:
    """Build the tables of the alternatives that only the yearly model can compare."""
    servers = [_reliable_servers(review, estimates)] if review.attribution else []
    return [*servers, against_majority(review, estimates)]


# --- by failure -----------------------------------------------------------------------------------


def failures(review: Review) -> Table:
    """Build the table of median downtime by failure and topology."""
    limits = MAX_DOWNTIME_MS / 1000, MAX_WAIT_MS / 1000, MAX_ADDED_LATENCY_MS
    systems = design_first(review, review.columns)
    notes = [text("tolerated_about", *limits), *_downtime_assumptions(systems)]
    return _by_failure(review, "failures", words.downtime, notes)


def downtimes_with_waits(review: Review) -> Table:
    """Build the table of each failure's median downtime, with its longest wait beside it."""

    def format_both(outcome: Outcome) -> BilingualText:
        if (wait := _format_longest_wait(outcome)) == _NO_FIGURE:
            return words.downtime(outcome)
        return BilingualText("{} / {} s", "{} / {} s").fill(words.downtime(outcome), wait)

    table = _by_failure(review, "failures", format_both)
    return dataclasses.replace(table, corner=text("downtime_and_wait"))


def failure_cell(
    review: Review, system: System, name: str, format_outcome: _Format = words.downtime
) -> Cell:
    """Build the cell with one figure of a failure, highlighted unless the failure is tolerated."""
    if (outcome := system.failures.get(name)) is None:
        return unmeasured_cell(system, name)
    return measured_cell(review, system, name, format_outcome(outcome), bad=not outcome.tolerated)


def _by_failure(
    review: Review, key: str, format_outcome: _Format, notes: Sequence[BilingualText] = ()
) -> Table:
    """Build a table of one figure by failure and topology."""
    systems = design_first(review, review.columns)
    rows = [
        Row(SCENARIOS[name].title, [failure_cell(review, e, name, format_outcome) for e in systems])
        for name in review.failures
    ]
    return Table(key, text("failure"), [same(each.name) for each in systems], rows, notes)


def _format_downtime_range(outcome: Outcome) -> str:
    """Format the shortest and longest downtime in seconds, unless the drill chose them."""
    if words.is_open_ended(outcome):
        return _NO_FIGURE
    return words.span(outcome.before_repair_ms, 1000, 2)


def _format_parts(outcome: Outcome) -> str:
    """Format the median downtime from a failure and from its repair, in seconds."""
    if not (outcome.failure_ms and outcome.repair_ms):
        return _NO_FIGURE
    failure = f"{outcome.failure_ms.median / 1000:,.2f}"
    if words.is_open_ended(outcome):
        failure = _NO_FIGURE
    return f"{failure} / {outcome.repair_ms.median / 1000:,.2f}"


def _format_longest_wait(outcome: Outcome) -> str:
    """Format the longest wait of any run in seconds, unless the drill chose it."""
    if words.is_open_ended(outcome) or not outcome.longest_wait_ms:
        return _NO_FIGURE
    return f"{outcome.longest_wait_ms.greatest / 1000:,.2f}"


def _downtime_assumptions(systems: Sequence[System]) -> Iterator[BilingualText]:
    """Yield the assumptions and chance events on which the downtimes depend."""
    responses_s = sorted(
        system.topology.operators.decide_s
        for system in systems
        if any(each.ended_by is DowntimeEnd.OPERATORS for each in system.failures.values())
    )
    if responses_s:
        yield text("assumed_response", words.format_range([f"{each:g}" for each in responses_s]))
    if any(is_loss_untested(each, name) for each in systems for name in each.failures):
        yield text("not_forced")
    counts = []
    for system in systems:
        hits = [
            hit
            for name, each in system.failures.items()
            if SCENARIOS[name].loses_site and each.ended_by is DowntimeEnd.ITSELF
            for hit in each.etcd_leader_hit
        ]
        if any(hits):
            counts.append(text("runs_of", system.name, sum(hits), len(hits)))
    if counts:
        yield text("etcd_leader_about", joined(counts))


def consequences(review: Review) -> Table:
    """Build the table of the failures that did more harm than their downtime shows."""
    rows = []
    notes = []
    for system in review.systems.values():
        for name, outcome in system.failures.items():
            only_stopped = words.is_open_ended(outcome) and outcome.safe
            if outcome.ledgers_checked and (outcome.tolerated or only_stopped):
                continue
            cells = [measured_cell(review, system, name, each) for each in _harm(outcome)]
            rows.append(Row(SCENARIOS[name].title, cells, same(system.name)))
            if name == SITE_DURING_OUTAGE.name:
                notes.append(text("standby_outage", STANDBY_OUTAGE_S))
            if lag_ms := max(site.batch_every_ms for site in system.topology.sites):
                notes.append(text("assumed_lag", lag_ms / 1000))
    keys = ("outcome", "most_lost", "services_afterwards", "downtime_if_waiting", "lost_if_waiting")
    heads = list(map(text, keys))
    return Table("consequences", text("failure"), heads, rows, list(dict.fromkeys(notes)))


def _harm(outcome: Outcome) -> list[BilingualText | str]:
    """Format how a failure ended, what it lost, and what happened when the operator waited."""
    waiting = outcome.waiting
    return [
        joined(words.remarks(outcome)) if any(words.remarks(outcome)) else _NO_FIGURE,
        words.most_lost(outcome),
        f"{outcome.services}/{len(OFFERED)}",
        words.downtime(waiting) if waiting else _NO_FIGURE,
        words.most_lost(waiting) if waiting else _NO_FIGURE,
    ]


def acquirers(review: Review) -> Table:
    """Build the table of the most charges without a sale and declines of any run."""
    rows = []
    for system in design_first(review, review.columns):
        for name, each in system.acquirer_outcomes.items():
            cell = partial(measured_cell, review, system, name)
            is_known = each.books_checked or each.most_without_sale > 0
            is_bad = not each.books_checked or each.most_without_sale > 0
            cells = [
                cell(_format_most(each.without_sale if is_known else None), bad=is_bad),
                cell(_format_most(each.without_sale_minor if is_known else None), bad=is_bad),
                cell(_format_most(each.failover_declines), bad=each.failover_declines.greatest > 0),
                cell(_format_most(each.in_flight)),
            ]
            rows.append(Row(SCENARIOS[name].title, cells, same(system.name)))
    heads = [text(f"head_{key}") for key in ("without_sale", "yen", "declined", "in_flight")]
    notes = list(words.acquirer_settings(review))
    return Table("acquirers", text("worst_run"), heads, rows, notes, [text("acquirers_about")])


def _format_most(count: Spread | None) -> BilingualText:
    """Format the highest count of any run."""
    return same(f"{count.greatest:,.0f}") if count else text("not_known")


# --- without a failure ----------------------------------------------------------------------------


def steady_state(review: Review) -> Table:
    """Build the table of latency and capacity, without the figures that no system has."""
    systems = [each for each in review.systems.values() if each.p50_ms or each.capacity]
    found = [_steady_cells(review, each) for each in systems]
    keys = dict.fromkeys(key for cells in found for key in cells)
    rows = [
        Row(same(system.name), [cells.get(key) or unmeasured_cell(system) for key in keys])
        for system, cells in zip(systems, found, strict=True)
    ]
    notes = [text("latency_about", review.latency_rate)] if "p50_ms" in keys else []
    if "capacity" in keys:
        notes += [text("capacity_about"), *capacity.list_bounds(systems)]
    heads = [capacity.heading(review) if key == "capacity" else text(key) for key in keys]
    return Table("summary", text("topology"), heads, rows, notes)


def _steady_cells(review: Review, system: System) -> dict[str, Cell]:
    """Build a system's cells of latency and capacity, by the keys of their headings."""
    cells = {}
    for key, spread in (("p50_ms", system.p50_ms), ("p99_ms", system.p99_ms)):
        if spread:
            cell = partial(measured_cell, review, system, STEADY.name)
            cells[key] = cell(f"{spread.median:,.0f} ms")
            cells[f"{key}_range"] = cell(words.span(spread))
    if system.capacity:
        cell = partial(measured_cell, review, system, CAPACITY.name)
        cells["capacity"] = cell(capacity.format_figure(system))
        cells["capacity_range"] = cell(words.span(system.capacity))
    return cells


# --- other designs --------------------------------------------------------------------------------


def attribution(review: Review, change: Attribution) -> Table:
    """Build the table of downtime without and with one change, such as a third node."""
    systems = review.systems[change.without], review.systems[review.design]
    rows = []
    for name, benefit in change.benefits.items():
        cells = [failure_cell(review, each, name) for each in systems]
        cells.append(Cell(text(benefit), cells[0].source, bad=benefit is Benefit.WORSE))
        rows.append(Row(SCENARIOS[name].title, cells))
    heads = [*(same(each.name) for each in systems), text("buys")]
    about = [text(f"{change.change}_about")]
    return Table(change.change, text("failure"), heads, rows, background=about)


def variants(review: Review) -> list[Table]:
    """Build the tables of the changes, without the figures that the columns' tables have."""
    changes = (e for e in review.attribution if e.benefits and e.without not in review.columns)
    return [attribution(review, each).select(0, 2) for each in changes]


def _reliable_servers(review: Review, estimates: Mapping[str, Estimate]) -> Table:
    """Build the table of yearly downtime with the old and with the new servers' failure rate."""
    pairs = {
        name: (estimates[modelled.with_old_servers(name)], estimates[name])
        for name in modelled.server_comparison(review)
    }
    rates = (f"{each.inputs['node.per_year'].value:g}" for each in pairs[review.design])
    rows = [Row(text("server_rate"), [Cell(same(each), "input-node.per_year") for each in rates])]
    rows += [Row(text("yearly_of", name), _yearly_cells(pair)) for name, pair in pairs.items()]
    heads = [text("without"), text("with")]
    about = [text("reliable_servers_about")]
    return Table("reliable_servers", text("metric"), heads, rows, background=about)


def against_majority(review: Review, estimates: Mapping[str, Estimate]) -> Table:
    """Build the table that compares the design with a modelled majority quorum."""
    design = review.systems[review.design]
    layout = majority.layout()
    rows = []
    for scenario in (each for each in _AGAINST_MAJORITY if each.name in review.failures):
        recovers = model_recovers(majority.MajorityRules(layout), scenario)
        outcome = text("continues" if recovers else "until_repair")
        predicted = Cell(outcome, "availability", bad=not recovers)
        rows.append(Row(scenario.title, [failure_cell(review, design, scenario.name), predicted]))
    pair = estimates[review.design], estimates[majority.DEFAULT_NAME]
    lost = [modelled_cell(format_count(each.lost_payments)) for each in pair]
    rows += [Row(text("row_downtime"), _yearly_cells(pair)), Row(text("yearly_lost"), lost)]
    sources = anchor(design.name, "topology"), "majority"
    for key, counts in (
        ("row_servers", (design.servers, len(layout.nodes))),
        ("locations", (len(design.topology.sites), len(layout.sites))),
    ):
        cells = [Cell(same(str(n)), source) for n, source in zip(counts, sources, strict=True)]
        rows.append(Row(text(key), cells))
    heads = [same(design.name), text("because", majority.DEFAULT_NAME, text("modelled_only"))]
    return Table("majority", text("metric"), heads, rows, background=[text("majority_about")])


def _yearly_cells(estimates: Sequence[Estimate]) -> list[Cell]:
    """Build a cell of yearly downtime for each estimate."""
    return [modelled_cell(format_time(each.downtime_s)) for each in estimates]
