"""A plot has only the values that were measured during the drill."""

import pytest

from loadtest.drills.prometheus.client import NoData, PrometheusClient, PrometheusSettings, Series
from loadtest.drills.prometheus.plots import fetch_plot
from loadtest.drills.prometheus.sample_times import list_selectors


@pytest.mark.parametrize(
    ("query", "selectors"),
    [
        ("orders", ["orders"]),
        ('sum by (le) (rate(a{b="} @"}[5m:1s])) > bool 1e-3 # c', ['a{b="} @"}']),
        ("a / on (x) group_left job:b OR vector(Inf)", ["a", "job:b"]),
        ("label_join({job='a'}, `b`, '', 'c')", ["{job='a'}"]),
        ("a - a offset 1m", []),
    ],
)
def test_selectors_are_told_from_the_rest_of_a_query(query, selectors):
    assert list_selectors(query) == selectors


@pytest.mark.parametrize(
    ("query", "times", "remark"),
    [
        ("fast", range(101, 121), ""),
        ("slow", [111], "a series has only 1 sample"),
        ("fast + slow", [111], "a series has only 1 sample"),
        ("max(stale)", [], "not scraped during the drill"),
        ("refused", range(100, 121), "sample times unknown"),
    ],
)
def test_plot_has_one_point_for_each_scrape_or_a_remark(monkeypatch, query, times, remark):
    scrapes = {"fast": [at + 0.5 for at in range(121)], "slow": [50.5, 110.5], "stale": [90]}

    def query_range(self, expression, since_s, until_s, step_s):
        steps = range(since_s, until_s + 1, step_s)
        if expression == query:
            return [Series({"job": "db"}, [(step, "0") for step in steps])]
        (name,) = list_selectors(expression)
        if name not in scrapes:
            raise NoData("too many samples")
        latest = [(step, str(max(at for at in scrapes[name] if at <= step))) for step in steps]
        return [Series({"job": "db"}, latest), Series({"job": "other"}, [(111, "1")])]

    monkeypatch.setattr(PrometheusClient, "query_range", query_range)
    plot = fetch_plot(PrometheusSettings("http://127.0.0.1"), query, 100, 120)
    assert [at_s for line in plot.lines for at_s, _ in line.points] == list(times)
    assert plot.remark.partition(":")[0] == remark
