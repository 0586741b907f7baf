"""The table, chart and sentences of a capacity test, for the terminal and the page."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from deploy.bilingual import BilingualText, same
from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.ruling import Ruling
from loadtest.reports.latency_text import Table
from loadtest.reports.words import describe_limit, filled, join_words, paragraph, word
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.server_size import ServerSize
from loadtest.verdicts.text import format_value


class CapacityBar(NamedTuple):
    """A state's capacity, with its length as a percentage of the chart's width."""

    state: BilingualText
    rate: BilingualText
    percent: float
    ruling: Ruling


class CapacityChart(NamedTuple):
    """A bar for each state, and the position of the peak."""

    title: BilingualText
    bars: tuple[CapacityBar, ...]
    peak: BilingualText
    peak_percent: float


def capacity_table(states: Sequence[CapacityMeasured]) -> Table:
    """Return a row for each state of the cluster, with its capacity against the peak."""
    has_shares = any(state.saturation for state in states)
    details = ("column_range", "column_node_cpu", "column_leader_cpu", "column_peak_p99")
    headings = [word("column_state"), word("column_capacity")]
    headings.append(filled("column_of_peak", states[0].peak))
    headings += map(word, details if has_shares else ())
    table: Table = [(*headings, word("column_result"))]
    for state in states:
        ratio = same(f"{_round_down(_read_rate(state) / state.peak):.2f} x")
        cells = [_label_state(state), _format_rate(state), ratio]
        table.append((*cells, *map(same, _list_details(state)), _label_result(state)))
    return table


def _list_details(state: CapacityMeasured) -> Iterator[str]:
    if saturation := state.saturation:
        yield f"{min(saturation.rates):,.0f}–{max(saturation.rates):,.0f}"
        share, used = saturation.node_cpu, saturation.leader_cores
        yield f"{share:g}" if share else "–"
        yield f"{used / share:.0%}" if share and used is not None else "–"
        yield format_value(Metric.P99, state.held.p99_ms if state.held else None)


def chart_capacity(states: Sequence[CapacityMeasured]) -> CapacityChart:
    """Lay out each state's capacity against the peak."""
    peak = states[0].peak
    top = 1.05 * max(peak, *map(_read_rate, states))
    bars = tuple(
        CapacityBar(
            _label_state(state), _format_rate(state), 100 * _read_rate(state) / top, _rule(state)
        )
        for state in states
    )
    share = _find_common_share(states)
    title = filled("capacity_with_share", share) if share else word("capacity_chart")
    return CapacityChart(title, bars, filled("capacity_peak", peak), 100 * peak / top)


def describe_capacity(
    states: Sequence[CapacityMeasured], size: ServerSize | None, *, is_sampled: bool = True
) -> BilingualText:
    """Say whether the peak is served, what each state's capacity is, and the size that it needs.

    `is_sampled` is false for old evidence, in which the limit of every capacity is unknown.
    """
    if not states[0].saturation:
        return _describe_search(states, is_sampled=is_sampled)
    share = _find_common_share(states)
    rates = join_words(
        [filled("capacity_of_state", _format_rate(state), _label_state(state)) for state in states]
    )
    limits = (state.saturation.bottleneck for state in states if state.saturation)
    labels = [limit.label for limit in dict.fromkeys(limits) if limit]
    sentences = [*_describe_peak(states, share)]
    sentences.append(
        filled("capacities_with_share", share, rates) if share else filled("capacities", rates)
    )
    if labels:
        sentences.append(filled("capacity_limited_by", join_words(labels, " and ")))
    if size:
        sentences += _describe_size(size, states[0].peak)
    return paragraph(sentences)


def _describe_peak(states: Sequence[CapacityMeasured], share: float | None) -> list[BilingualText]:
    """Answer the user's question, unless a state leaves it open."""
    peak, is_sized = states[0].peak, share and all(state.is_size_given for state in states)
    failed = [_label_state(state) for state in states if state.ruling is Ruling.FAIL]
    if failed:
        key = "size_too_small" if is_sized else "peak_not_served"
        return [filled(key, peak, share, join_words(failed, "; "))]
    if all(state.ruling is Ruling.PASS for state in states):
        return [filled("size_enough" if is_sized else "peak_served", peak, share)]
    return []


def _describe_size(size: ServerSize, peak: float) -> Iterator[BilingualText]:
    key = "size_at_most" if size.is_upper_bound else "size_about"
    yield filled(key, peak, size.cores, size.measured_cores)
    if size.cores > 1 and not size.is_upper_bound:
        yield word("size_over_one_core")
    headroom = same(f"{_round_down(size.headroom):.2f}")
    if size.is_upper_bound:
        headroom = filled("at_least", headroom)
    yield filled("size_headroom", size.measured_cores, headroom)
    if size.memory_mib:
        yield filled("size_memory", size.memory_mib)


def _describe_search(states: Sequence[CapacityMeasured], *, is_sampled: bool) -> BilingualText:
    """State the capacities of evidence before format 11, with a remedy for each lower bound."""
    en, ja, limits = [], [], []
    for each in states:
        is_bound = each.lower_bound or not is_sampled
        en.append(f"{'at least ' if is_bound else ''}{each.rate:,.0f} ({each.state})")
        ja.append(f"{each.rate:,.0f} 件{'以上' if is_bound else ''}（{each.state_ja}）")
        limits += [describe_limit(each.limited_by)] if is_bound else []
    peak, remedies = f"{states[0].peak:,.0f}", list(dict.fromkeys(limits))
    return BilingualText(
        f"Capacity in requests/s: {', '.join(en)}. The planned peak is {peak}."
        + "".join(f" The cluster's limit may be higher: {each.en}." for each in remedies),
        f"毎秒の処理能力は{'、'.join(ja)}。計画ピークは {peak} 件です。"
        + "".join(f"クラスタの限界はより高い可能性があります。{each.ja}。" for each in remedies),
    )


def _find_common_share(states: Sequence[CapacityMeasured]) -> float | None:
    shares = {state.saturation.node_cpu if state.saturation else None for state in states}
    return shares.pop() if len(shares) == 1 else None


def _read_rate(state: CapacityMeasured) -> float:
    """Return the rate for the state's share. A peak that had no limit may have been higher."""
    return state.saturation.rate if state.saturation else state.rate


def _format_rate(state: CapacityMeasured) -> BilingualText:
    is_bound = not state.saturation.is_conclusive if state.saturation else state.lower_bound
    rate = same(f"{_read_rate(state):,.0f}")
    return filled("at_least", rate) if is_bound else rate


def _label_state(state: CapacityMeasured) -> BilingualText:
    return BilingualText(state.state, state.state_ja)


def _rule(state: CapacityMeasured) -> Ruling:
    if state.ruling:
        return state.ruling
    if state.inconclusive:
        return Ruling.INCONCLUSIVE
    return Ruling.PASS if state.rate >= state.peak else Ruling.FAIL


def _label_result(state: CapacityMeasured) -> BilingualText:
    ruling = _rule(state)
    if ruling is Ruling.PASS:
        is_beyond_share = _read_rate(state) < state.peak and not state.is_size_given
        return word("peak_needs_more" if is_beyond_share else "peak_carried")
    has_capacity = state.rate >= state.peak
    if ruling is Ruling.FAIL:
        return word("peak_limit_missed" if has_capacity else "peak_missed")
    return word("peak_undecided" if has_capacity else "peak_untested")


def _round_down(ratio: float) -> float:
    # 299 of 300 must not read as enough.
    return int(100 * ratio + 1e-9) / 100
