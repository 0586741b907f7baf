"""The verdict rows of a drill with acquirers."""

from collections.abc import Iterator
from dataclasses import replace

from loadtest.drills.verdict.acquirer_metrics import AcquirerLatency, AcquirerMetrics
from loadtest.drills.verdict.rows import Row, RowMaker, name_row
from loadtest.verdicts.metrics import Metric


def acquirer_rows(rows: RowMaker, metrics: AcquirerMetrics | None) -> Iterator[Row]:
    """Yield the rows about acquirers."""
    lacks_acquirer = (Metric.ACQUIRERS, "") in rows.checks
    if metrics is None:
        if lacks_acquirer:
            yield rows.make(Metric.ACQUIRERS, "no data", "an acquirer")
        return
    out = metrics.out_at_fault
    if out is not None or (Metric.OUT_AT_ACQUIRERS, "") in rows.checks:
        yield rows.make(Metric.OUT_AT_ACQUIRERS, "no data" if out is None else f"{out:,}")
    yield _charges_row(rows, metrics)
    yield rows.make(Metric.FAILOVER_DECLINES, f"{metrics.failover_declines:,}")
    if (Metric.APPROVAL_GAP, "") in rows.checks:
        gap_ms = metrics.approval_gap_ms
        value = "no data" if gap_ms is None else f"{gap_ms:,.0f} ms"
        yield rows.make(Metric.APPROVAL_GAP, value)
    for each in metrics.latencies:
        yield from _latency_rows(rows, each)
    if lacks_acquirer:
        names = ("p99 of a healthy acquirer", "正常なカード会社の p99")
        yield rows.make(Metric.ACQUIRERS, "no data", "one", names=names)


def _charges_row(rows: RowMaker, metrics: AcquirerMetrics) -> Row:
    """Build the row that counts the charges without a sale, and names any unchecked books."""
    unchecked = ", ".join(metrics.unchecked)
    remark = f"not checked at the real acquirer {unchecked}" if unchecked else ""
    if metrics.without_sale is None:
        return replace(rows.make(Metric.CHARGES_WITHOUT_SALE, remark or "unknown"), limit="0")
    count = len(metrics.without_sale)
    value = f"{count:,} ({metrics.without_sale_minor:,} yen)" if count else "0"
    return rows.make(Metric.CHARGES_WITHOUT_SALE, f"{value}; {remark}" if remark else value)


def _latency_rows(rows: RowMaker, latency: AcquirerLatency) -> Iterator[Row]:
    """Yield an acquirer's overall latency, and its p99 during the faults against that before."""
    name = latency.name
    names = name_row(Metric.ACQUIRER_P99, name)
    yield rows.make(
        Metric.ACQUIRER_P99, str(latency.overall or "no data"), subject=name, names=names
    )
    before, during = latency.before, latency.during
    value = "no data"
    if before and during and (ratio := latency.p99_ratio) is not None:
        value = f"{during.p99_ms:,.0f} ms, {ratio:.2f} x the {before.p99_ms:,.0f} ms before"
    if during or (Metric.ACQUIRER_P99_RATIO, name) in rows.checks:
        names = name_row(Metric.ACQUIRER_P99_RATIO, name)
        yield rows.make(Metric.ACQUIRER_P99_RATIO, value, subject=name, names=names)
