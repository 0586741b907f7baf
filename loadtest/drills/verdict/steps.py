"""The steps of a run's verdict, and how long each usually takes."""

import enum
from pathlib import Path

from loadtest.client.history_file import estimate_requests
from loadtest.evidence.charges import CHARGES


class Step(enum.StrEnum):
    """A step, as the progress names it."""

    HISTORY = "reading the history"
    FIGURES = "measuring the payments"
    BOOKS = "checking the books"
    LIMITS = "checking the limits"
    LATENCY = "explaining the latency"


def estimate_steps(folder: Path, *, is_read: bool = False) -> dict[str, float]:
    """Return the seconds for each step, in order. Raises `OSError`.

    The times are from `bench verdict`. After the first step, only their proportions matter.
    """
    ledgers = len(list(folder.glob("ledger-*.ndjson")))
    per_million_s = {
        Step.HISTORY: 0 if is_read else 10,
        Step.FIGURES: 10 if is_read else 20,
        Step.BOOKS: 10 if (folder / CHARGES).exists() else 120 * ledgers,
        Step.LIMITS: 20,
        Step.LATENCY: 35,
    }
    millions = estimate_requests(folder) / 1e6
    return {step: millions * seconds for step, seconds in per_million_s.items()}
