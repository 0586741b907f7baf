"""Delays of the generator, of a starved node and of other programs are told apart."""

import random
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from loadtest.client.history import CoreWait, GeneratorSample, Result, gathered
from loadtest.evidence.attribution import Cause, Stage, attribute
from loadtest.evidence.breakdown import break_down
from loadtest.evidence.usage import crowded_by, summarise_usage
from loadtest.reports.latency_text import as_text
from tests.loadtest.timed_history import (
    FULL_OF_OTHERS,
    HEALTHY,
    QUIET,
    SLOW_DISK,
    SLOW_LINK,
    sampled,
    timed_history,
)

STARVED = changed(HEALTHY, queue_ms=90, commit_ms=95, fsync_ms=48, replication_ms=45, lag_ms=45)
SHARED_WITH_GENERATOR = changed(QUIET, busy_share=0.97, generator_cores=0.7)


def cause_of(history):
    return break_down(history, 1000.0).cause


def test_time_in_a_lagging_generator_is_not_booked_as_network():
    history = timed_history(change=lambda at: {"network_ms": 200, "lag_ms": 50})
    found = break_down(history, 1000.0)
    assert (found.cause, found.slow.stages_ms[Stage.NETWORK]) == (Cause.GENERATOR, 0)


def test_generator_that_is_paused_many_times_during_a_request_leaves_no_time_to_the_network():
    history = timed_history(change=lambda at: {"network_ms": 600, "lag_ms": 50})
    assert break_down(history, 1000.0).overall.stages_ms[Stage.NETWORK] == 0


@pytest.mark.parametrize(("from_ms", "cause"), [(3000, Cause.PROCESSING), (3900, Cause.RETRIES)])
def test_leadership_transfer_is_charged_to_a_leader_only_after_lasting_starvation(from_ms, cause):
    successor = changed(HEALTHY, node="a2")
    history = timed_history(
        lambda at: HEALTHY if at < from_ms else STARVED if at < 4000 else successor,
        terminals=500,
        change=lambda at: {"retry_ms": 900, "attempts": 3} if at >= 4000 else None,
    )
    assert cause_of(history) is cause


def test_slow_network_is_named_despite_the_usual_lag():
    history = timed_history(change=lambda at: {"network_ms": 200, "lag_ms": 3})
    assert cause_of(history) is Cause.NETWORK


@pytest.mark.parametrize("terminals", [500, 5])
def test_starved_leader_is_named_instead_of_its_disk_or_the_network(terminals):
    history = timed_history(
        lambda at: STARVED, terminals=terminals, change=lambda at: {"network_ms": 40}
    )
    found = break_down(sampled(history, QUIET), 1000.0)
    assert (found.cause, found.slow.stages_ms[Stage.NETWORK]) == (Cause.PROCESSING, 0)


@pytest.mark.parametrize(
    ("sample", "cause"), [(FULL_OF_OTHERS, Cause.MACHINE), (SHARED_WITH_GENERATOR, Cause.GENERATOR)]
)
def test_leader_that_is_starved_by_work_outside_the_cluster_is_not_named(sample, cause):
    history = sampled(timed_history(lambda at: STARVED), sample)
    assert cause_of(history) is cause


@pytest.mark.parametrize(
    ("stages", "cause"), [(SLOW_DISK, Cause.DISK), (SLOW_LINK, Cause.REPLICATION)]
)
def test_very_slow_disk_or_link_is_named_on_a_crowded_machine_too(stages, cause):
    history = timed_history(lambda at: stages)
    assert cause_of(sampled(history, FULL_OF_OTHERS)) is cause
    for longest_ms, named in (250, cause), (950, Cause.MACHINE):  # of one thread, in each second
        measured = changed(FULL_OF_OTHERS, waits=(CoreWait(0, 1000, longest_ms, 1000),))
        assert cause_of(sampled(history, measured)) is named


def test_crowding_while_the_backlog_drains_does_not_explain_the_outage_before_it():
    failover = timed_history(seconds=9, change=lambda at: 0 < at <= 500 and {"retry_ms": 7000})
    samples = (
        changed(SHARED_WITH_GENERATOR if at_ms > 8000 else QUIET, at_ms=at_ms)
        for at_ms in range(1000, 12_000, 1000)
    )
    history = replace(failover, machine=tuple(samples))
    assert cause_of(history) is Cause.RETRIES


def test_crowded_machine_is_not_the_cause_of_requests_without_a_response():
    unanswered = {"result": Result.UNKNOWN, "stages": None, "retry_ms": 10_000}
    history = sampled(timed_history(change=lambda at: unanswered), FULL_OF_OTHERS)
    assert cause_of(history) is not Cause.MACHINE


@pytest.mark.parametrize(
    "sample",
    [
        QUIET,
        changed(FULL_OF_OTHERS, cluster_cores={}),  # the cluster runs elsewhere
        changed(FULL_OF_OTHERS, busy_share=0.7),  # there is processor time left
        changed(QUIET, busy_share=1.0, cluster_cores={"a1": 1.7}),  # the cluster itself fills it
    ],
)
def test_machine_is_not_crowded_unless_outside_work_competes_with_the_cluster(sample):
    assert crowded_by(sample) is None


def test_no_cause_is_named_if_the_time_is_divided_between_several():
    history = timed_history(
        lambda at: changed(HEALTHY, queue_ms=60), change=lambda at: {"network_ms": 60}
    )
    found = break_down(history, 1000.0)
    assert found.cause is None
    assert "none stands out" in as_text(found)


def test_share_in_the_sentence_is_in_the_table_of_causes():
    found = break_down(timed_history(lambda at: SLOW_DISK, terminals=5), 1000.0)
    share = f"{found.cause_share:.0%}"
    lines = [line for line in as_text(found).splitlines() if share in line]
    assert [line.split()[0] for line in lines] == ["This", "disk"]
    assert "disk" not in as_text(found, causes=False)


@pytest.mark.parametrize("seed", range(10))
def test_stages_and_causes_add_up_to_the_latency_with_any_lag_and_crowding(seed):
    rng = random.Random(seed)
    history = timed_history(
        lambda at: changed(
            rng.choice([SLOW_DISK, STARVED, HEALTHY]), lag_ms=rng.choice([0, 5, 90])
        ),
        terminals=rng.randint(1, 30),
        change=lambda at: {
            "lag_ms": rng.choice([0, 1, 300]),
            **rng.choice([{}, {"retry_ms": 40}, {"network_ms": 30}, {"stages": None}]),
        },
    )
    history = sampled(history, rng.choice([QUIET, FULL_OF_OTHERS, SHARED_WITH_GENERATOR]))
    for each in attribute(history):
        for parts in (each.stages.values(), each.causes.values()):
            assert sum(parts) == pytest.approx(each.latency_ms)
            assert min(parts) > -1e-6


def test_usage_sums_the_workers_and_is_none_without_samples():
    generator = [GeneratorSample(at, n, 0.25, at / 100) for at in (1000, 2000) for n in (0, 1)]
    usage = summarise_usage(
        replace(gathered(generator), machine=(changed(QUIET, at_ms=1),)), 0, 2e3
    )
    assert (usage.generator_cores, usage.max_lag_ms) == (0.5, 20)
    assert (usage.others_share, usage.cluster_cores) == (QUIET.others_share, QUIET.cluster_cores)
    assert summarise_usage(gathered([]), 0, 2000) is None
