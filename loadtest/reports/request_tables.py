"""The tables of types, ramp steps and baselines, for the terminal and the pages."""

from collections.abc import Iterator, Sequence
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.client.request import TYPE_NAMES, Type
from loadtest.client.services import Service
from loadtest.reports.latency_text import Table
from loadtest.reports.words import filled, join_words, word
from loadtest.verdicts.checks import MeasuredCheck
from loadtest.verdicts.metrics import LATENCIES, PERCENTILES, Metric
from loadtest.verdicts.request_figures import ByType, RequestFigures
from loadtest.verdicts.text import format_value
from loadtest.verdicts.words import phrase
lazy from loadtest.drills.verdict.baseline import Baseline
lazy from loadtest.drills.verdict.ramp import RampStep
lazy from loadtest.drills.verdict.result import RunResult

_CONDITION_WORDS: Final = {
    Metric.ELAPSED_PERCENT: "step_cut_short",
    Metric.SERVED_SHARE: "step_not_served",
    Metric.MEDIAN_GROWTH: "step_median_grows",
}


def label_type(name: str) -> BilingualText:
    """Return the label of a service and type. In English, it is the name that a limit takes."""
    service, _, kind = name.upper().partition(" ")
    kind_ja = (
        TYPE_NAMES[Type[kind]][1] if kind in Type.__members__ else word(f"call_{kind.lower()}").ja
    )
    return BilingualText(name, f"{Service[service].facts.name_ja} {kind_ja}")


def label_latency(metric: Metric) -> BilingualText:
    """Return the short label of a latency, such as "p95"."""
    quantile = metric.definition.quantile
    return same(f"p{100 * quantile:g}") if quantile else word("column_max")


def format_rate(per_s: float) -> str:
    """Format a rate without its unit, so that a rare type does not read as none."""
    return f"{round(per_s, 3):.2g}" if per_s < 1 else f"{per_s:,.{int(per_s < 100)}f}"


def type_table(by_type: ByType, total: RequestFigures | None = None) -> Table:
    """Return a row for each service and type, and for a load test's unsent requests and `total`."""
    columns = "type", "requests", "errors", "declined", "served"
    headings = (word(f"column_{name}") for name in columns)
    table: Table = [(*headings, *map(label_latency, LATENCIES))]
    table += [_type_row(label_type(name), figures) for name, figures in by_type.items()]
    if total:
        unsent = total.requests - sum(figures.requests for figures in by_type.values())
        if unsent:
            cells = [f"{unsent:,}", f"{unsent:,}", "0", "0", *("–" for _ in LATENCIES)]
            table.append((word("row_unsent"), *map(same, cells)))
        table.append(_type_row(word("row_total"), total))
    return table


def _type_row(label: BilingualText, figures: RequestFigures) -> Sequence[BilingualText]:
    def format_count(count: int | None, metric: Metric) -> str:
        if count is None:
            return "–"
        return f"{count:,} ({format_value(metric, figures.read(metric))})" if count else "0"

    cells = [
        f"{figures.requests:,}",
        format_count(figures.errors, Metric.ERROR_PERCENT),
        format_count(figures.declined, Metric.DECLINED_PERCENT),
        format_rate(figures.served_per_s),
    ]
    cells += [format_value(metric, figures.read(metric)) for metric in LATENCIES]
    return label, *map(same, cells)


def step_table(steps: Sequence[RampStep]) -> Table:
    """Return a row for each step of a ramp."""
    rates = word("column_offered"), word("column_served")
    table: Table = [
        (*rates, *map(label_latency, PERCENTILES), word("column_errors"), word("column_result"))
    ]
    for step in steps:
        cells = [f"{step.rate:,.0f}", f"{step.served_per_s:,.0f}"]
        cells += [format_value(metric, step.read_latency(metric)) for metric in PERCENTILES]
        cells.append(format_value(Metric.ERROR_PERCENT, step.error_percent))
        table.append((*map(same, cells), _describe_step(step)))
    return table


def _describe_step(step: RampStep) -> BilingualText:
    if not step.missed:  # evidence before format 11 does not say what a step missed
        return word("sustained" if step.sustained else "not_sustained")
    missed = step.missed
    if not step.latency:  # nothing was served, so it lacks every latency as well
        missed = tuple(c for c in missed if c.value is not None or c.metric is Metric.SERVED_SHARE)
    return filled("step_missed", join_words([label_condition(check) for check in missed]))


def label_condition(check: MeasuredCheck) -> BilingualText:
    """Return the short name of a condition that a period missed, such as "p99 (refund)"."""
    if check.metric in _CONDITION_WORDS:
        return word(_CONDITION_WORDS[check.metric])
    label = label_latency(check.metric) if check.metric in PERCENTILES else check.metric.label
    return phrase("of_subject", label, check.subject) if check.subject else label


def baseline_table(baseline: Baseline, result: RunResult) -> Table:
    """Return the figures of both runs side by side."""
    table: Table = [tuple(map(word, ("figure", "baseline", "this_run", "column_change")))]
    for label, metric, before, now in _pair_figures(baseline, result):
        change = f"{now / before - 1:+,.0%}" if before and now is not None else "–"
        cells = format_value(metric, before), format_value(metric, now), change
        table.append((label, *map(same, cells)))
    return table


def _pair_figures(
    baseline: Baseline, result: RunResult
) -> Iterator[tuple[BilingualText, Metric, float | None, float | None]]:
    if baseline.sustained_rate is not None:
        rate = Metric.SUSTAINED_RATE
        yield rate.label, rate, baseline.sustained_rate, result.sustained_rate
    for metric in Metric:
        if metric.definition.baseline_name and metric.definition.read:
            has_data = result.load_figures.payments or metric not in LATENCIES
            now = metric.read(result.load_figures) if has_data else None
            yield metric.label, metric, metric.read(baseline.figures), now
    for name, before in baseline.by_type.items():
        label = phrase("of_subject", Metric.P99.label, label_type(name))
        now = result.by_type[name].read(Metric.P99) if name in result.by_type else None
        yield label, Metric.P99, before.read(Metric.P99), now
