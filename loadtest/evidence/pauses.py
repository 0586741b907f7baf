"""Finds out whether a run's downtime was a pause of the load generator or of its machine.

A generator that stands still sees no payment complete, whatever the system does. For example, a
virtual machine that is paused for 4 s gives a healthy cluster a downtime of 4 s.
"""

from typing import Final

from deploy.bilingual import BilingualText
from deploy.downtime import OUTAGE_MS
from loadtest.client.history import History
from loadtest.evidence.metrics import Figures

_MIN_SHARE: Final = 0.5
"""A pause that covers less leaves most of the downtime to the system."""


def measure_pause_ms(history: History, figures: Figures) -> float:
    """Return how much of an outage the generator stood still for; 0 unless that is most of it."""
    downtime_ms = figures.longest_gap_ms
    if downtime_ms < OUTAGE_MS:
        return 0.0
    counted_until_ms = figures.longest_gap_at_ms
    end_ms = counted_until_ms + downtime_ms
    paused_ms = 0.0
    # The pauses of several processes overlap, and count once.
    for from_ms, for_ms in sorted((stall.at_ms, stall.for_ms) for stall in history.stalls):
        to_ms = min(end_ms, from_ms + for_ms)
        if to_ms > counted_until_ms:
            paused_ms += max(0.0, to_ms - max(from_ms, counted_until_ms))
            counted_until_ms = to_ms
    return round(paused_ms, 3) if paused_ms > _MIN_SHARE * downtime_ms else 0.0


def describe_pause(paused_ms: float, figures: Figures | None) -> BilingualText | None:
    """Word the result of `measure_pause_ms` as a warning; None if there was no such pause."""
    if not (paused_ms and figures):
        return None
    paused, downtime = f"{paused_ms:,.0f} ms", f"{figures.longest_gap_ms:,.0f} ms"
    return BilingualText(
        f"the load generator or its machine paused for {paused} of the downtime of {downtime}, "
        "so the system may have been available in that time",
        f"停止時間 {downtime} のうち {paused} は、負荷生成側またはそのマシンが止まっていました。"
        "その間もシステムは稼働していた可能性があります",
    )


def warn_of_pause(paused_ms: float, figures: Figures) -> tuple[str, ...]:
    """Return what a pause adds to a result's warnings."""
    warning = describe_pause(paused_ms, figures)
    return (warning.en,) if warning else ()
