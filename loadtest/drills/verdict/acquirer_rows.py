"""The verdict rows of a drill with acquirers."""

from __future__ import annotations

from collections.abc import Iterator

from loadtest.drills.verdict.acquirer_metrics import AcquirerLatency, AcquirerMetrics
from loadtest.drills.verdict.rows import Row, RowMaker
from loadtest.verdicts.checks import Metric


def acquirer_rows(rows: RowMaker, metrics: AcquirerMetrics | None) -> Iterator[Row]:
    """Yield the rows about acquirers."""
    lacks_acquirer = (Metric.ACQUIRERS, "") in rows.checks
    if metrics is None:
        if lacks_acquirer:
            yield rows.make(Metric.ACQUIRERS, "acquirers", "カード会社", "no data", "an acquirer")
        return
    out = metrics.out_at_fault
    if out is not None or (Metric.OUT_AT_ACQUIRERS, "") in rows.checks:
        names = "out at acquirers at the fault", "障害発生時にカード会社へ照会中"
        yield rows.make(Metric.OUT_AT_ACQUIRERS, *names, "no data" if out is None else f"{out:,}")
    yield _charges_row(rows, metrics)
    names = "declined by a failover", "フェイルオーバーによる拒否"
    yield rows.make(Metric.FAILOVER_DECLINES, *names, f"{metrics.failover_declines:,}")
    if (Metric.APPROVAL_GAP, "") in rows.checks:
        gap_ms = metrics.approval_gap_ms
        names = "longest gap between approvals", "カード承認の最長途絶"
        value = "no data" if gap_ms is None else f"{gap_ms:,.0f} ms"
        yield rows.make(Metric.APPROVAL_GAP, *names, value)
    for each in metrics.latencies:
        yield from _latency_rows(rows, each)
    if lacks_acquirer:
        names = "p99 of a healthy acquirer", "正常なカード会社の p99"
        yield rows.make(Metric.ACQUIRERS, *names, "no data", "one")


def _charges_row(rows: RowMaker, metrics: AcquirerMetrics) -> Row:
    """Build the row that counts the charges without a sale, and names any unchecked books."""
    what = "charges without a sale", "売上のない請求"
    unchecked = ", ".join(metrics.unchecked)
    remark = f"not checked at the real acquirer {unchecked}" if unchecked else ""
    if metrics.without_sale is None:
        return Row(*what, remark or "unknown", "0")
    count = len(metrics.without_sale)
    value = f"{count:,} ({metrics.without_sale_minor:,} yen)" if count else "0"
    return rows.make(Metric.CHARGES_WITHOUT_SALE, *what, f"{value}; {remark}" if remark else value)


def _latency_rows(rows: RowMaker, latency: AcquirerLatency) -> Iterator[Row]:
    """Yield an acquirer's overall latency, and its p99 during the faults against that before."""
    name = latency.name
    names = f"acquirer p50 / p99, {name}", f"カード会社別 p50 / p99、{name}"
    yield rows.make(Metric.ACQUIRER_P99, *names, str(latency.overall or "no data"), subject=name)
    before, during = latency.before, latency.during
    value = "no data"
    if before and during and (ratio := latency.p99_ratio) is not None:
        value = f"{during.p99_ms:,.0f} ms, {ratio:.2f} x the {before.p99_ms:,.0f} ms before"
    if during or (Metric.ACQUIRER_P99_RATIO, name) in rows.checks:
        names = f"acquirer p99 during faults, {name}", f"障害中のカード会社別 p99、{name}"
        yield rows.make(Metric.ACQUIRER_P99_RATIO, *names, value, subject=name)
