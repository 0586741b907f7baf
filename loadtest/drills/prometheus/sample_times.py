"""Finds out when the values of a range query were measured.

Prometheus evaluates a query at every step from the latest samples, which may be five minutes old.
`timestamp()` gives a sample's own time only for a bare selector, so it is asked for each selector
in the query. A value is new once every series behind it has been scraped again.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from loadtest.drills.prometheus.client import NoData, Series

_STRING: Final = r""" "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*' | `[^`]*` """
_MATCHERS: Final = rf"""\{{ (?: {_STRING} | [^}}"'`] )* \}}"""
_TOKEN: Final = re.compile(
    rf"""
    {_STRING} | \#.* | \[ [^\]]* \] | \d[\w.]*              # strings, comments, ranges, numbers
    | (?:by|without|on|ignoring|group_left|group_right) \s* \( [^)]* \)
    | (?:and|or|unless|atan2|bool|group_left|group_right|inf|nan) (?![\w:])
    | (?P<shift> @ | offset (?![\w:]) )
    | \w+ (?= \s*\( | \s+ (?:by|without) \b )               # functions and aggregations
    | (?P<selector> [\w:]+ (?: \s* {_MATCHERS} )? | {_MATCHERS} )
    """,
    re.VERBOSE | re.IGNORECASE,
)


def list_selectors(query: str) -> list[str]:
    """Return the selectors of a valid query; none if it reads another time than the present."""
    tokens = list(_TOKEN.finditer(query))
    if any(token["shift"] for token in tokens):
        return []
    return list(dict.fromkeys(token["selector"] for token in tokens if token["selector"]))


def fetch_sample_times(
    query: str, found: Sequence[Series], evaluate: Callable[[str], list[Series]]
) -> list[dict[float, float]]:
    """For each series of a query's result, map each step to the time of its oldest sample.

    A step is missing if that time is unknown. `evaluate` runs a range query with the same steps.
    """
    labels = ", ".join(sorted({name for series in found for name in series.metric} - {"__name__"}))
    # By the names of its labels and then their values, because there may be thousands.
    sources: defaultdict[tuple[str, ...], dict[tuple[str, ...], dict[float, float]]]
    sources = defaultdict(dict)
    try:
        for selector in list_selectors(query):
            for source in evaluate(f"min by ({labels}) (timestamp({selector}))"):
                times = sources[tuple(source.metric)].setdefault(tuple(source.metric.values()), {})
                _keep_oldest(times, {at_s: float(value) for at_s, value in source.values})
    except NoData, ValueError:
        sources.clear()
    result = []
    for series in found:
        oldest: dict[float, float] = {}
        for names, by_values in sources.items():
            values = tuple(series.metric.get(name, "") for name in names)
            _keep_oldest(oldest, by_values.get(values, {}))
        result.append(oldest)
    return result


def _keep_oldest(times: dict[float, float], others: dict[float, float]) -> None:
    for at_s, sampled_s in others.items():
        times[at_s] = min(sampled_s, times.get(at_s, sampled_s))


def drop_repeats(series: Series, times: dict[float, float], since_s: float) -> Series:
    """Drop each value with a sample from before `since_s`, or one that was already used."""
    values = []
    for at_s, value in series.values:
        if at_s not in times or times[at_s] > since_s:
            values.append((at_s, value))
            since_s = at_s
    return Series(series.metric, values)
