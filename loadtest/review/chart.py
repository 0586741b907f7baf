"""The bars that turn the page's table of downtime by failure into a chart."""

from __future__ import annotations

from loadtest.review.summary import Review
from loadtest.review.words import is_open_ended


def bars(review: Review) -> dict[str, dict[str, float | None]]:
    """Return each downtime of the design and the first column as a share of the longest.

    The keys are the topology and the failure. An outage until the repair has no length: it is None.
    """
    systems = [review.systems[name] for name in (review.design, review.columns[0])]
    outcomes = [each for system in systems for each in system.failures.values()]
    longest_ms = max([1.0, *(e.downtime_ms.median for e in outcomes if not is_open_ended(e))])
    return {
        system.name: {
            name: None if is_open_ended(each) else each.downtime_ms.median / longest_ms
            for name, each in system.failures.items()
        }
        for system in systems
    }
