"""The verdict rows of a drill with acquirers, which compare its metrics with their thresholds."""

from __future__ import annotations

from collections.abc import Iterator

from loadtest.drills.acquirer_metrics import AcquirerLatency, AcquirerMetrics
from loadtest.drills.drill import Thresholds
from loadtest.drills.rows import Row, check_limit
from loadtest.evidence.thresholds import is_at_least, is_at_most


def acquirer_rows(thresholds: Thresholds, metrics: AcquirerMetrics | None) -> Iterator[Row]:
    """Yield the rows about acquirers. Without any, a threshold on them is missed."""
    if metrics is None:
        if thresholds.about_acquirers:
            yield Row("acquirers", "カード会社", "no data", "an acquirer", False)
        return
    out, least = metrics.out_at_fault, thresholds.out_at_acquirers
    if out is not None or least is not None:
        yield Row(
            "out at acquirers at the fault",
            "障害発生時にカード会社へ照会中",
            "no data" if out is None else f"{out:,}",
            "" if least is None else f">= {least:,}",
            None if least is None else is_at_least(out, least),
        )
    yield _charges_row(metrics)
    yield Row(
        "declined by a failover",
        "フェイルオーバーによる拒否",
        f"{metrics.failover_declines:,}",
        *check_limit(metrics.failover_declines, thresholds.failover_declines),
    )
    if thresholds.approval_gap_ms is not None:
        gap_ms = metrics.approval_gap_ms
        yield Row(
            "longest gap between approvals",
            "カード承認の最長途絶",
            "no data" if gap_ms is None else f"{gap_ms:,.0f} ms",
            *check_limit(gap_ms, thresholds.approval_gap_ms, " ms"),
        )
    for each in metrics.latencies:
        yield from _latency_rows(thresholds, each)
    if thresholds.healthy_p99_ratio and all(each.has_fault for each in metrics.latencies):
        yield Row("p99 of a healthy acquirer", "正常なカード会社の p99", "no data", "one", False)


def _charges_row(metrics: AcquirerMetrics) -> Row:
    """Build the row that counts the charges without a sale, and names any unchecked books."""
    what = "charges without a sale", "売上のない請求"
    unchecked = ", ".join(metrics.unchecked)
    remark = f"not checked at the real acquirer {unchecked}" if unchecked else ""
    if metrics.without_sale is None:
        return Row(*what, remark or "unknown", "0")
    count = len(metrics.without_sale)
    value = f"{count:,} ({metrics.without_sale_minor:,} yen)" if count else "0"
    return Row(*what, f"{value}; {remark}" if remark else value, "0", not count)


def _latency_rows(thresholds: Thresholds, latency: AcquirerLatency) -> Iterator[Row]:
    """Yield an acquirer's overall latency, and its p99 during the faults against that before."""
    name, overall = latency.name, latency.overall
    yield Row(
        f"acquirer p50 / p99, {name}",
        f"カード会社別 p50 / p99、{name}",
        str(overall or "no data"),
        *check_limit(overall.p99_ms if overall else None, thresholds.acquirer_p99_ms, " ms"),
    )
    ratio = None if latency.has_fault else thresholds.healthy_p99_ratio
    before, during = latency.before, latency.during
    value, measured = "no data", None
    if before and during and before.p99_ms > 0:
        measured = during.p99_ms / before.p99_ms
        value = f"{during.p99_ms:,.0f} ms, {measured:.2f} x the {before.p99_ms:,.0f} ms before"
    if during or ratio is not None:
        yield Row(
            f"acquirer p99 during faults, {name}",
            f"障害中のカード会社別 p99、{name}",
            value,
            "" if ratio is None else f"<= {ratio:g} x",
            None if ratio is None else is_at_most(measured, ratio),
        )
