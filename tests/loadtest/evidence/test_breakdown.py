"""The latency breakdown names the cause that was built into a history."""

import random
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from kessai_client.stages import NodeStages
from loadtest.client.history import Intent, Result, gathered
from loadtest.client.request import Request
from loadtest.evidence.attribution import Cause, Stage, attribute
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.breakdown import break_down
from loadtest.reports.latency_text import as_text
from tests.loadtest.timed_history import HEALTHY, IDLE, SLOW_DISK, SLOW_LINK, sampled, timed_history


def explain(*args, **options):
    return break_down(timed_history(*args, **options), 1000.0)


@pytest.mark.parametrize("terminals", [500, 5])
@pytest.mark.parametrize(
    ("stages", "cause"),
    [
        (SLOW_DISK, Cause.DISK),
        (SLOW_LINK, Cause.REPLICATION),
        (NodeStages("a1", 90.0, 80.0, 2.0), Cause.DATABASE_COMMIT),
    ],
)
def test_latency_is_attributed_to_a_slow_commit_instead_of_the_queues_it_causes(
    stages, cause, terminals
):
    found = explain(lambda at: stages, terminals=terminals)
    assert (found.dominant_stage, found.cause) == (Stage.COMMIT, cause)
    assert found.cause_share > 0.8
    assert found.is_knock_on
    assert found.slowest[0].cause is cause


def test_latency_is_attributed_to_too_few_terminals_when_responses_are_quick():
    """Latency is blamed on the load generator if requests wait for a free terminal."""
    found = explain(rate=400, terminals=2)
    assert (found.dominant_stage, found.cause) == (Stage.GENERATOR, Cause.TERMINALS)
    assert not found.is_knock_on
    assert "too few terminals" in found.explanation


@pytest.mark.parametrize(
    ("options", "stage", "cause"),
    [
        ({"change": lambda at: {"late_ms": 200}}, Stage.GENERATOR, Cause.GENERATOR),
        ({"change": lambda at: {"network_ms": 200}}, Stage.NETWORK, Cause.NETWORK),
        ({"stages": lambda at: changed(HEALTHY, queue_ms=200)}, Stage.QUEUE, Cause.QUEUE),
        ({"stages": lambda at: changed(HEALTHY, apply_ms=200)}, Stage.APPLY, Cause.PROCESSING),
        ({"stages": lambda at: NodeStages("a1", 1, 2, 90)}, Stage.APPLY, Cause.DATABASE_READS),
    ],
)
def test_latency_breakdown_names_the_dominant_stage(options, stage, cause):
    found = explain(**options)
    assert (found.dominant_stage, found.cause) == (stage, cause)


def test_latency_is_not_attributed_to_terminals_when_the_node_is_saturated():
    """If the node's queue is the bottleneck, latency is not blamed on too few terminals."""
    assert explain(lambda at: changed(HEALTHY, queue_ms=70), terminals=5).cause is Cause.QUEUE


def test_healthy_run_has_no_dominant_latency_cause():
    """The latency analysis names no bottleneck for a healthy run."""
    found = explain()
    assert found.cause is None
    assert as_text(found).startswith("The slowest tenth of the requests averaged under 50 ms.")


def test_latency_of_the_backlog_after_a_failover_is_attributed_to_retries():
    def outage(at):
        return {"retry_ms": 1500, "attempts": 4} if at == 1000 else None

    found = explain(rate=150, terminals=1, seconds=10, change=outage)
    assert (found.dominant_stage, found.cause, found.is_knock_on) == ("retries", "retries", True)


@pytest.mark.parametrize(("node", "cause"), [("a1", Cause.DISK), ("a2", Cause.RETRIES)])
def test_retry_time_is_attributed_to_a_slow_disk_only_without_a_leader_change(node, cause):
    """Retries are blamed on a slow disk only if no leader change explains them."""
    found = explain(
        lambda at: SLOW_DISK if at < 4500 else changed(SLOW_DISK, node=node),
        change=lambda at: {"retry_ms": 1200, "attempts": 3} if at >= 4500 else None,
    )
    assert found.cause is cause


def test_latency_stages_are_shown_as_not_reported_if_nodes_send_no_timings():
    found = explain(lambda at: SLOW_DISK, terminals=5, change=lambda at: {"stages": None})
    assert (found.dominant_stage, found.cause) == (Stage.UNREPORTED, Cause.UNREPORTED)
    assert found.slow.stages_ms[Stage.COMMIT] is found.slow.fsync_ms is None
    assert found.slowest[0].node == "127.0.0.1:7101"
    (commit,) = (line for line in as_text(found).splitlines() if line.startswith("  commit"))
    assert commit.count("not reported") == 2


def test_slowest_requests_have_key_time_wait_attempts_and_node():
    slow = {2500: {"late_ms": 300, "retry_ms": 100, "attempts": 2}, 500: {"network_ms": 50}}
    found = explain(change=slow.get)
    first, second, *_ = found.slowest
    assert (first.key, first.at_s, first.wait_ms) == ("key-250", 2.5, 300)
    assert (first.attempts, first.node, first.latency_ms) == (2, "a1", 405.5)
    assert first.unix_ms == 1_795_000_003_500
    assert (second.key, second.stage) == ("key-50", Stage.NETWORK)
    assert "key-250" in as_text(found)
    assert "hedged" not in as_text(found)
    assert "2 + 1 hedged" in as_text(replace(found, slowest=(replace(first, hedges=1),)))


def test_latency_breakdown_excludes_requests_before_the_steady_state():
    history = timed_history(lambda at: SLOW_DISK if at < 1000 else HEALTHY)
    assert break_down(history, 1000.0).cause is Cause.DISK
    assert break_down(history, 1000.0, 3000.0).cause is None


def test_timed_out_request_counts_once_with_its_last_result():
    """A request that timed out and then succeeded is listed once among the slowest requests."""
    history = timed_history(rate=1, seconds=2)
    timeouts = [
        changed(e, result=Result.UNKNOWN, heard_ms=9000, stages=None) for e in history.heard
    ]
    late = changed(history.heard[0], heard_ms=13_000, retry_ms=11_990)
    found = break_down(replace(history, heard=(*timeouts, late)), 1000.0)
    assert [(each.result, each.latency_ms) for each in found.slowest] == [
        (Result.OK, 12_000),
        (Result.UNKNOWN, 7000),
    ]
    assert found.cause is Cause.RETRIES


def test_latency_breakdown_is_none_without_requests_or_with_only_refusals():
    assert break_down(gathered([]), 0.0) is None
    assert explain(change=lambda at: {"result": Result.REFUSED, "stages": None}) is None


@pytest.mark.parametrize("seed", range(5))
def test_request_latency_equals_the_sum_of_its_stages_and_the_sum_of_its_causes(seed):
    rng = random.Random(seed)
    history = timed_history(
        lambda at: rng.choice([SLOW_DISK, SLOW_LINK, *[HEALTHY] * 20]),
        terminals=rng.randint(1, 9),
        change=lambda at: rng.choice([{}, {}, {"retry_ms": 40}, {"late_ms": 30}, {"stages": None}]),
    )
    requests = list(attribute(history))
    assert len(requests) == 500
    for each in requests:
        assert sum(each.stages.values()) == pytest.approx(each.latency_ms)
        assert sum(each.causes.values()) == pytest.approx(each.latency_ms)


@pytest.mark.parametrize(("service", "expected"), [(1, Cause.ACQUIRER), (4, Cause.DISK)])
def test_long_wait_for_an_acquirer_is_not_blamed_on_an_occasional_slow_commit(service, expected):
    history = timed_history(
        lambda at: SLOW_DISK if at % 500 == 0 else HEALTHY,
        terminals=200,
        change=lambda at: {"retry_ms": 1500, "attempts": 2} if at >= 3000 else None,
    )
    request = Request("M", "T", 20261226, service=service, type=1)
    intents = tuple(Intent(each.ask, each.key, 0, 0, request) for each in history.heard)
    heard = tuple(sorted(history.heard, key=lambda each: each.heard_ms))
    history = replace(history, intents=intents, heard=heard)
    acquirers = [AcquirerBooks("cards", ("CREDIT",))]
    assert break_down(history, 1000.0, None, acquirers).cause is expected


@pytest.mark.parametrize(("stages", "cause"), [(None, Cause.UNREPORTED), (HEALTHY, Cause.NETWORK)])
def test_network_is_blamed_only_if_a_node_has_reported_its_own_time(stages, cause):
    slow = {"stages": stages, "network_ms": 600, "lag_ms": 90.0}
    history = sampled(timed_history(rate=1, change=lambda at: slow), IDLE)
    assert break_down(history, 1000.0).cause is cause
