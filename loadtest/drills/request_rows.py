"""The rows of a drill's verdict that count answered and unanswered requests."""

from __future__ import annotations

import re

from loadtest.drills.drill import Thresholds
from loadtest.drills.rows import Row, check_limit
from loadtest.evidence.interference import FIRST_FORMAT
from loadtest.evidence.metrics import Figures


def unanswered_rows(thresholds: Thresholds, figures: Figures) -> list[Row]:
    """Build the rows for the requests that were answered late or never."""
    return [
        Row(
            "results unknown at the deadline",
            "期限内に結果不明",
            _describe_timeouts(figures),
            *check_limit(figures.failed, thresholds.failed),
        ),
        Row(
            "results unknown at the end",
            "最後まで結果不明",
            f"{figures.unknown_at_end}",
            *check_limit(figures.unknown_at_end, 0),
        ),
        Row(
            "payments not served",
            "処理されなかった取引",
            f"{figures.unserved:,} of {figures.slots:,}",
            *check_limit(figures.unserved, thresholds.unserved),
        ),
    ]


def describe_responses(figures: Figures, evidence_format: int) -> str:
    """Format the number of responses by result, with retries and deliberate repeats."""
    breakdown = figures.breakdown
    if evidence_format < FIRST_FORMAT:  # sealed rows are compared word for word
        breakdown = re.sub(r"mismatch\b", "mismatches", breakdown).replace("inquiry", "inquiries")
    return (
        f"{figures.answered:,} of {figures.slots:,}: {breakdown}; of these, "
        f"{figures.retried:,} were retried and {figures.repeats:,} were deliberate repeats"
    )


def _describe_timeouts(figures: Figures) -> str:
    """Format the number of timed-out requests, and how they were resolved."""
    how = ", ".join(
        f"{count} {resolution}" for resolution, count in figures.unknown_resolved.items()
    )
    return f"{figures.failed:,}" + (f" ({how})" if how else "")
