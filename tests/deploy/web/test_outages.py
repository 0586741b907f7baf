"""The console counts a pause as downtime only if payments were waiting."""

import itertools

import pytest

from deploy.clusters.node_client import AcquirerStatus
from deploy.web.charts import TrafficHistory
from node.metrics import LATENCY_S

END_MS = 60_000


def poll(
    commits_ms,
    leader_at=lambda at_ms: "a1",
    slow=None,
    first_poll_ms=0,
    takeovers_ms=(),
    acquired=False,
):
    """Poll once a second. `slow` maps a poll to the latency, in s, of a request that it counts."""
    history, buckets = TrafficHistory(), [0] * (len(LATENCY_S) + 1)
    history.add_entries(zip(itertools.count(1), commits_ms, itertools.repeat(1)))
    for at_ms in range(first_poll_ms, END_MS + 1, 1000):
        history.outages.record_leader(at_ms, at_ms, leader_at(at_ms))
        if latency_s := (slow or {}).get(at_ms):
            buckets[sum(bound < latency_s for bound in LATENCY_S)] += 1
        links = [AcquirerStatus(name="cards", approved=sum(buckets) * acquired)]
        history.sample_latency(at_ms, "a1", list(buckets), links)
    serving = leader_at(END_MS) is not None
    return history, history.list_outages(END_MS, serving=serving, takeovers_ms=takeovers_ms)


def observe(*arguments, **options):
    """Return the longest downtime in seconds, or None."""
    _, outages = poll(*arguments, **options)
    return round(outages[0].seconds, 1) if outages else None


def traffic(*periods_ms):
    return [at_ms for start, end in periods_ms for at_ms in range(start, end + 1, 20)]


def failover(from_ms, to_ms):
    return lambda at_ms: "a1" if at_ms < from_ms else None if at_ms < to_ms else "b1"


@pytest.mark.parametrize("later", [(), (23_000,), traffic((23_000, 40_000))])
def test_console_does_not_count_idle_time_as_downtime(later):
    assert observe([*traffic((0, 3000)), *later], slow={2000: 0.1, 24_000: 0.3}) is None


@pytest.mark.parametrize("from_ms", [3500, 10_000, 22_000])
def test_console_does_not_count_a_failover_without_traffic_as_downtime(from_ms):
    assert observe([*traffic((0, 3000)), 23_000], failover(from_ms, from_ms + 900)) is None


@pytest.mark.parametrize("downtime_ms", [300, 1300, 12_000])
def test_failover_under_load_is_reported_instead_of_a_longer_idle_pause(downtime_ms):
    """The console's longest downtime is a real failover, not a longer time without payments."""
    commits = traffic((0, 3000), (20_000, 30_200), (30_200 + downtime_ms, 50_000))
    assert observe(commits, failover(30_210, 30_150 + downtime_ms)) == downtime_ms / 1000


def test_failover_before_the_console_started_is_found_from_events():
    """The web console derives the downtime of an earlier failover from the event history."""
    commits = traffic((0, 10_000), (11_300, 20_000))
    assert observe(commits, first_poll_ms=30_000, takeovers_ms=[11_250]) == 1.3


@pytest.mark.parametrize(("last_commit_ms", "downtime_s"), [(50_000, 10), (20_000, None)])
def test_console_counts_an_ongoing_outage_as_downtime_only_if_it_interrupted_traffic(
    last_commit_ms, downtime_s
):
    assert observe(traffic((0, last_commit_ms)), failover(50_010, END_MS + 1)) == downtime_s


@pytest.mark.parametrize("stall_ms", [400, 1700])
def test_stall_of_a_serving_leader_is_found_from_its_latency_histogram(stall_ms):
    """The console shows a leader's stall as downtime, inferring it from slow responses."""
    commits = traffic((0, 11_700 - stall_ms), (11_700, 20_000))
    assert observe(commits, slow={12_000: stall_ms / 1000}) == stall_ms / 1000


def test_downtime_excludes_the_idle_time_before_a_slow_request():
    assert observe([*traffic((0, 3000)), 22_900], slow={24_000: 1.05}) <= 2.0


@pytest.mark.parametrize(
    ("commits", "acquired", "downtime_s"),
    [
        ([*range(600, 11_000, 1000), 11_700], False, 1.1),
        ([10_600, 11_700], True, None),
        ([*range(600, 11_000, 1000), 11_700], True, None),
        (traffic((0, 10_600), (11_700, 20_000)), True, 1.1),
    ],
)
def test_wait_for_an_acquirer_is_not_downtime_unless_busy_traffic_stalls(
    commits, acquired, downtime_s
):
    assert observe(commits, slow={12_000: 1.1}, acquired=acquired) == downtime_s


def test_chart_marks_every_outage_once():
    def leader_at(at_ms):
        return "a1" if at_ms < 10_500 else "a2" if at_ms < 30_500 else "b1"

    commits = traffic((0, 10_200), (10_500, 30_100), (30_900, 50_000))
    history, outages = poll(commits, leader_at, slow={31_000: 0.8})
    assert [label for _, label, _ in history.plots(END_MS, outages)["flags"]] == [
        "0.80 s",
        "0.30 s",
    ]
