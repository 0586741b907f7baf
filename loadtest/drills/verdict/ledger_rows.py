"""The verdict's rows about a preloaded ledger and the time until full redundancy."""

from collections.abc import Iterator, Sequence

from loadtest.drills.verdict.rows import Row
from loadtest.evidence.events import RedundancyRestored


def ledger_rows(settled: int, rebuilds: Sequence[RedundancyRestored]) -> Iterator[Row]:
    """Yield a row for the `settled` preloaded payments, if any, and one for each rebuild."""
    if settled:
        value = f"{settled:,} payments, checked only by row count and checksums"
        yield Row("preloaded ledger", "事前投入した元帳", value, is_main=True)
    for number, each in enumerate(rebuilds, start=1):
        details = [f"{each.took_ms / 1000:,.1f} s", each.node, f"snapshots: {each.snapshots}"]
        if each.ledger_bytes is not None:
            details.append(f"ledger: {each.ledger_bytes / 1e6:,.1f} MB")
        if each.peak_memory_mib is not None:
            details.append(f"peak memory: {each.peak_memory_mib:,.0f} MiB")
        suffix = f", {number}" if len(rebuilds) > 1 else ""
        yield Row(
            f"time to full redundancy{suffix}",
            f"冗長性の回復時間{suffix}",
            "; ".join(details),
            is_main=True,
        )
