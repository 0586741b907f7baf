"""The bars that turn the table of downtime by failure into a chart, on the page and as a file."""

from pathlib import Path

from loadtest.reports.page import environment
from loadtest.review.cells import Table
from loadtest.review.summary import Review
from loadtest.review.words import is_open_ended


def bars(review: Review) -> dict[str, dict[str, float | None]]:
    """Return each downtime of the design and the first column as a share of the longest.

    The keys are the topology and the failure. An outage until the repair has no length: it is None.
    """
    systems = [review.systems[name] for name in (review.design, review.columns[0])]
    outcomes = [each for system in systems for each in system.failures.values()]
    ended = (each for each in outcomes if not is_open_ended(each))
    longest_ms = max([1.0, *(each.before_repair_ms.median for each in ended)])
    return {
        system.name: {
            name: None if is_open_ended(each) else each.before_repair_ms.median / longest_ms
            for name, each in system.failures.items()
        }
        for system in systems
    }


def render_svg(review: Review, downtimes: Table) -> str:
    """Draw the `bars` as a picture, with the titles and figures of `tables.failures`."""
    shares = bars(review)
    heads = [head.en for head in downtimes.heads]
    columns = {name: heads.index(name) for name in reversed(shares)}  # the old design first
    template = environment(Path(__file__).parent / "templates").get_template("downtime.svg.jinja")
    return template.render(review=review, rows=downtimes.rows, columns=columns, bars=shares) + "\n"
