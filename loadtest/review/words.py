"""The review's English and Japanese text (`words.toml`), and the wording of its results."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec import UNSET

from deploy.bilingual import BilingualText, read_words, same
from deploy.topology import Acquirer, Topology
from loadtest.availability import labels
from loadtest.availability.assumptions import NETWORK_FAILOVER, Targets
from loadtest.client.services import OFFERED
from loadtest.evidence.metrics import Spread
from loadtest.reports.compare import seconds
from loadtest.reports.model import DowntimeEnd
from loadtest.reports.words import describe_limit
from loadtest.reports.words import paragraph as paragraph
from loadtest.review.observations import (
    AcquirerImpact,
    Capacity,
    Impact,
    Observation,
    SteadyState,
    list_releases,
)
from loadtest.review.scenarios import FAILURES
from loadtest.review.summary import (
    MAX_DOWNTIME_MS,
    Origin,
    Outcome,
    Review,
    System,
)
from loadtest.review.yearly import contradictions
lazy from loadtest.availability.estimate import Estimate

_TABLE: Final = read_words(Path(__file__).with_suffix(".toml"))
_OPEN_ENDED: Final = {DowntimeEnd.REPAIR: "until_repair", DowntimeEnd.NEVER: "never_recovered"}
MARKS: Final = {Origin.OWN: "†", Origin.ESTIMATED: "‡"}


def text(key: str, *values: object) -> BilingualText:
    """Look up a design review text in English and Japanese, and fill in its placeholders."""
    return _TABLE[key].fill(*values)


def joined(parts: Iterable[BilingualText]) -> BilingualText:
    """Join bilingual texts into a comma-separated list."""
    parts = list(parts)
    return BilingualText(", ".join(p.en for p in parts), "、".join(p.ja for p in parts))


def listed(parts: Sequence[BilingualText]) -> BilingualText:
    """Join bilingual texts as in a sentence: "a, b and c"."""
    *others, last = parts
    return text("both", joined(others), last) if others else last


def span(spread: Spread, unit: float = 1, digits: int = 0) -> str:
    """Format a min-max range, or one value if all runs round to it."""
    low, high = (f"{each / unit:,.{digits}f}" for each in (spread.least, spread.greatest))
    return low if low == high else f"{low}–{high}"


def is_open_ended(outcome: Outcome) -> bool:
    """Whether an outage lasted as long as the drill kept the fault, or longer."""
    return outcome.ended_by in _OPEN_ENDED


def _in_runs(what: BilingualText, count: int, outcome: Outcome) -> BilingualText:
    """Add in how many of a failure's runs something happened, unless it did in all."""
    return text("in_some_runs", what, count, outcome.runs) if count < outcome.runs else what


def downtime(outcome: Outcome) -> BilingualText:
    """Format the median downtime from a failure itself, or say that it lasted until the repair."""
    if is_open_ended(outcome):
        return _in_runs(text(_OPEN_ENDED[outcome.ended_by]), outcome.worst_runs, outcome)
    return same(seconds(outcome.before_repair_ms.median))


def most_lost(outcome: Outcome) -> BilingualText:
    """Format the most payments that any run lost."""
    if outcome.ledgers_checked or outcome.lost.greatest:
        return same(f"{outcome.lost.greatest:,.0f}")
    return text("not_known")


def remarks(outcome: Outcome) -> Iterator[BilingualText]:
    """Yield short texts on how a failure ended, and on the checks and limits that it failed."""
    if not outcome.ledgers_checked:
        yield text("loss_unknown")
    if outcome.failed_check:
        yield text("check_failed")
    if outcome.duplicates:
        yield text("duplicates", outcome.duplicates)
    if is_open_ended(outcome):
        return
    if outcome.forced:
        yield _in_runs(text("forced_failover"), outcome.forced_runs, outcome)
    elif outcome.ended_by is DowntimeEnd.OPERATORS:
        yield _in_runs(text("manual_failover"), outcome.worst_runs, outcome)
    elif outcome.site_failover:
        yield _in_runs(text("site_failover"), outcome.site_failovers, outcome)
    if outcome.ended_by is DowntimeEnd.ITSELF and not outcome.is_within_limits:
        if outcome.is_still_slow and (added := outcome.added_latency_ms):
            yield text("still_slower", added.greatest)
        yield text("beyond_limits")


def side_effects(impact: Impact) -> Iterator[BilingualText]:
    """Yield short texts on what a failure did in one run, besides its downtime, wait and loss."""
    yield from remarks(Outcome.of([impact]))
    if impact.ended_by not in _OPEN_ENDED and impact.services < len(OFFERED):
        yield text("services", impact.services, len(OFFERED))
    if impact.acquirers is not UNSET:
        yield from _acquirer_effects(impact.acquirers)


def _acquirer_effects(impact: AcquirerImpact) -> Iterator[BilingualText]:
    """Yield short texts on charges without a sale, declines and the payments in flight."""
    if impact.without_sale is None:
        yield text("without_sale_unknown")
    else:
        yield text("without_sale", impact.without_sale)
    if impact.without_sale_minor:
        yield text("yen", impact.without_sale_minor)
    yield text("declined", impact.failover_declines)
    if impact.in_flight is not None:
        yield text("in_flight", impact.in_flight)


def format_acquirer_settings(acquirers: Sequence[Acquirer]) -> str:
    """Format the two settings on which a failover's declines depend; false if any acquirer's is."""
    keys = ("repeats", "remembers_reversals")
    found = {key: all(getattr(each, key) for each in acquirers) for key in keys}
    return ", ".join(f"{key} = {str(value).lower()}" for key, value in found.items())


def acquirer_settings(review: Review) -> Iterator[BilingualText]:
    """Yield a sentence for each combination of acquirer settings that the columns ran with."""
    topologies = {name: review.systems[name].topology for name in review.columns}
    used = {n: format_acquirer_settings(e.acquirers) for n, e in topologies.items() if e.acquirers}
    for settings in dict.fromkeys(used.values()):
        names = joined(same(name) for name, each in used.items() if each == settings)
        yield text("acquirer_settings", names, settings)


def describe(result: Observation) -> BilingualText:
    """Return one bilingual line for a measurement: latency, throughput, or downtime and losses."""
    if isinstance(result, SteadyState):
        return same(f"p50 / p99: {result.latency}")
    if isinstance(result, Capacity):
        return _describe_capacity(result)
    outcome = Outcome.of([result])
    parts = [downtime(outcome)]
    if result.longest_wait_ms is not None and not is_open_ended(outcome):
        parts.append(text("longest_wait", seconds(result.longest_wait_ms)))
    if result.ledgers_checked or result.lost:
        parts.append(text("lost", most_lost(outcome)))
    return joined([*parts, *side_effects(result)])


def _describe_capacity(capacity: Capacity) -> BilingualText:
    """Give one run's capacity with its share of a core, and the limit of a lower bound."""
    shown = text("requests_s", capacity.rate)
    if capacity.lower_bound:
        shown = text("at_least", shown)
    if capacity.node_cpu:
        shown = text("with_share", shown, format_share(capacity.node_cpu))
    return text("because", shown, describe_bound(capacity)) if capacity.lower_bound else shown


def format_share(node_cpu: float) -> BilingualText:
    """Format each node's CPU time, as in "0.3 cores for each server"."""
    return text("one_core_each" if node_cpu == 1 else "cores_each", node_cpu)


def describe_bound(capacity: Capacity) -> BilingualText:
    """Say why a run's capacity is only a lower bound."""
    if capacity.bottleneck:
        return text("limited_by", capacity.bottleneck.label)
    return describe_limit(capacity.limited_by)


def capitalise(sentence: BilingualText) -> BilingualText:
    """Start the English text with a capital letter."""
    return BilingualText(sentence.en[0].upper() + sentence.en[1:], sentence.ja)


def headline(system: System, called: BilingualText | None = None) -> BilingualText:
    """State in one sentence how many of the measured failures a topology tolerated."""
    if not system.unplanned:
        return text("no_headline", called or system.name)
    key = "partial_headline" if system.not_measured else "headline"
    counts = system.tolerated, len(system.unplanned), len(system.not_measured)
    return text(key, called or system.name, *counts, MAX_DOWNTIME_MS / 1000)


def provenance(review: Review, *, with_versions: bool = True) -> BilingualText:
    """Return a line with the measurements' dates, version, round trip, runs, rate and origins."""
    runs = [run for run in review.runs if run.observations]
    dates = sorted({run.date for run in runs if run.date})
    topologies = (review.systems[name].topology for name in review.columns)
    round_trips = sorted({each.rtt_ms for each in topologies if len(each.sites) > 1})
    measured = ((run.name, name) for run in runs if not run.waits for name in run.observations)
    counts = sorted(Counter(measured).values())
    parts = [text("measured_on", format_range(dates))] if dates else []
    if with_versions:
        parts += map(same, list_releases(runs))
    if not all(run.date and run.version for run in runs):
        parts.append(text("undated"))
    rtt_ms = format_range([f"{each:g}" for each in round_trips]) if round_trips else None
    found = {each for system in review.systems.values() for each in system.origins.values()}
    if rtt_ms and not _is_round_trip_estimated(review):
        parts.append(text("round_trip", rtt_ms))
    if counts:
        parts.append(text("one_run" if counts[-1] == 1 else "runs", format_range(counts)))
    acquirers = (a for name in review.columns for a in review.systems[name].topology.acquirers)
    if latencies := sorted({each.simulation.latency_ms for each in acquirers}):
        parts.append(text("acquirer_latency", format_range(latencies)))
    if settled := max((run.settled for run in runs), default=0):
        parts.append(text("preloaded", settled))
    line = joined([*parts, text("requests_s", review.rate)])
    for each in _origins(review, found, rtt_ms):
        line = text("two_sentences", line, each)
    return line


def _is_round_trip_estimated(review: Review) -> bool:
    """Whether published figures were adjusted to another round trip."""
    systems = (e for name, e in review.systems.items() if name not in review.estimated_columns)
    return any(Origin.ESTIMATED in system.origins.values() for system in systems)


def origin_marks(review: Review, origins: Iterable[Origin]) -> str:
    """Return the footnote marks of a figure that rests on these origins; none if all are own."""
    if review.published_rtt_ms is None:
        return ""
    return "".join(sorted({MARKS.get(each, "") for each in origins}))


def _origins(
    review: Review, found: set[Origin], rtt_ms: BilingualText | None
) -> Iterator[BilingualText]:
    """Yield which figures are published, estimated and the user's own, if any can be published."""
    if review.published_rtt_ms is None:
        return
    if Origin.PUBLISHED in found:
        yield text("all_published" if len(found) == 1 else "unmarked_published")
    if _is_round_trip_estimated(review):
        yield text("estimated_from", MARKS[Origin.ESTIMATED], rtt_ms, review.published_rtt_ms)
    if review.estimated_columns:
        columns = joined(map(same, review.estimated_columns))
        yield text("estimated_columns", MARKS[Origin.ESTIMATED], columns)
    own = [
        text("because", system.name, ", ".join(names))
        for system in review.systems.values()
        if (names := [name for name, each in system.origins.items() if each is Origin.OWN])
    ]
    if own:
        yield text("own_runs", MARKS[Origin.OWN], joined(own))


def count_servers(topology: Topology) -> BilingualText:
    """Format the number of servers in each site."""
    counts = " + ".join(str(len(site.nodes)) for site in topology.sites)
    return text("many_server" if len(topology.nodes) > 1 else "one_server", counts)


def describe_design(topology: Topology) -> BilingualText:
    """Call a design what its column's heading says."""
    key = "the_one_disk_design" if topology.copies_min == 1 else "the_design"
    return text(key, count_servers(topology))


def name_assumption(key: str) -> BilingualText:
    """Name an input in plain words."""
    table, _, field = key.partition(".")
    if field in ("per_year", "duration_s", "response_s", "payments_per_s"):
        return text(f"the_{field}", labels.causes_label([table]))
    return text("the_input", labels.input_label(key))


def suppose(case: tuple[str, float], called: BilingualText | None = None) -> BilingualText:
    """Word a changed input and its factor as a condition. The input may be `called` otherwise."""
    key, factor = case
    if key == NETWORK_FAILOVER:
        return text("if_failover" if factor else "if_no_failover")
    return text("if_doubled" if factor > 1 else "if_halved", called or name_assumption(key))


def describe_assumption(key: str, *groups: Iterable[Estimate]) -> BilingualText:
    """Name an input in plain words, with its values in the first group that assumes it."""
    if key == NETWORK_FAILOVER:
        return text("whether_failover")
    values: list[float] = []
    for estimates in groups:
        inputs = (estimate.inputs.get(key) for estimate in estimates)
        values = values or sorted(used.value for used in inputs if used and not used.measured)
    field = key.partition(".")[2]
    shown = format_range([labels.format_input(key, value) for value in values])
    if field == "per_year" and all(0 < value < 1 for value in values):
        shown = text("once_in", format_range([*map(labels.format_interval, reversed(values))]))
    elif field == "per_year":
        shown = text("times_a_year", shown)
    return text("because", name_assumption(key), text("assumed", shown))


def name_targets(keys: Iterable[str]) -> BilingualText:
    """Join the names of targets."""
    return joined(text(f"target_{key}") for key in keys)


def format_target(key: str, targets: Targets) -> str:
    """Format the limit that a target sets."""
    if key == "availability":
        return f"{targets.availability_percent:.10g}%"
    if key == "capacity":
        return f"{targets.peak_per_s:,.10g}/s"
    if key == "p99":
        return f"{targets.p99_ms:,.10g} ms"
    return f"{targets.rto_s if key.startswith('rto') else targets.rpo_s:,.10g} s"


def format_range(ordered: Sequence[object]) -> BilingualText:
    """Format sorted values as a bilingual first-to-last range, or one value if all are equal."""
    first, last = ordered[0], ordered[-1]
    return same(str(first)) if first == last else text("from_to", first, last)


def warnings(review: Review) -> Iterator[BilingualText]:
    """Yield everything that qualifies the review's answer: its problems, then its caveats."""
    yield from problems(review)
    yield from caveats(review)


def problems(review: Review) -> Iterator[BilingualText]:
    """Yield the failed checks, then what is missing or distorted, with a single remedy."""
    for run in review.runs:
        if run.violations:
            yield text("violation", run.name, ", ".join(run.violations))
        if run.failed_checks:
            yield text("failed_checks", run.name, run.failed_checks)
    distorted = [run for run in review.runs if run.observations and run.was_busy]
    sentences = [text("incomplete", review.missing)] if review.missing else []
    remedy = "resume"
    if distorted:
        names = ", ".join(dict.fromkeys(run.name for run in distorted))
        share = max(run.busy_share or 0 for run in distorted)
        sentences.append(text("not_idle", len(distorted), names, share))
        remedy = "start_again"
    elif review.missing and (starved := sum(run.is_starved for run in review.runs)):
        sentences.append(text("starved", starved))
        remedy = "resume_when_idle"
    if review.published_rtt_ms is not None:
        remedy = "measure_own"
    if sentences:
        yield paragraph([*sentences, text(remedy)])


def caveats(review: Review) -> Iterator[BilingualText]:
    """Yield notes on what the review covers, and on single runs and figures."""
    if review.earlier_procedure:
        yield text("earlier_procedure")
    if review.crashes_only:
        yield text("crashes_only")
    if review.chosen_scenarios and len(review.failures) < len(FAILURES):
        yield text("chosen_scenarios", ", ".join(review.chosen_scenarios))
    for each in review.unused_runs:
        key = "unused_topology" if each.setting == "topology" else "unused_setting"
        yield text(key, each.name, each.count, each.setting, each.own, each.wanted)
    if failed := sum(bool(run.problem) for run in review.runs):
        yield text("failed_runs", failed)
    if reduced := [run for run in review.runs if run.was_reduced]:
        names = ", ".join(dict.fromkeys(run.name for run in reduced))
        yield text("reduced", len(reduced), names, min(run.actual_rate for run in reduced))
    for system in review.systems.values():
        if names := ", ".join(contradictions(system)):
            yield text("contradicted", system.name, names)


def conditions(review: Review) -> BilingualText:
    """Return a sentence that gives the request rate and the machines used for the measurements."""
    return text("method_load", review.rate, "; ".join(sorted({r.machine for r in review.runs})))
