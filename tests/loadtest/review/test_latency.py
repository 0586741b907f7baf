"""Latency is measured at a rate of its own, and a fleet has a connection per terminal."""

import dataclasses
from pathlib import Path

import pytest
from msgspec.structs import replace

from deploy.topology import find
from loadtest.cli.review import _apply_options_to_plan
from loadtest.client.history import GeneratorSample, MachineSample
from loadtest.drills.verdict import record
from loadtest.review.observations import observe
from loadtest.review.plan import Plan
from loadtest.review.scenarios import SITE, SITE_FLEET, STEADY, drill_of
from loadtest.review.store import ReviewStore
from loadtest.review.summary import summarise
from tests.loadtest.review.results import completed, plan_of
from tests.loadtest.sample_drill import write_sample_drill


@pytest.mark.parametrize("rate", [1, 30, 150, 5000])
def test_latency_rests_on_2000_requests_at_any_rate(rate):
    drill = drill_of([STEADY], "new", find("renewed-3node"), rate)
    (step,) = drill.steps
    assert step.for_s * drill.load.rate > 2000
    assert drill.longest_s > step.for_s


def test_every_design_measures_latency_alone_and_at_one_rate():
    plan = plan_of(nodes=(2, 3), rate=150, latency_rate=20)
    jobs = [job for job in plan.missing([]) if plan.latency_rate_of(job)]
    assert {job.name for job in jobs} >= plan.columns().keys()
    assert {(job.batch, plan.latency_rate_of(job)) for job in jobs} == {((STEADY,), 20)}


def test_another_latency_rate_repeats_only_the_latency():
    plan = plan_of()
    runs = completed(plan)
    assert not list(plan.missing(runs))
    assert not any(run.was_reduced for run in runs)
    assert {job.batch for job in replace(plan, latency_rate=10).missing(runs)} == {(STEADY,)}


def test_earlier_review_keeps_its_latency_until_another_rate_is_chosen():
    store = ReviewStore(Path(__file__).parent / "format1")
    name = next(run.name for run in store.runs if "steady" in run.observations)
    before, after = (
        summarise(plan, store.runs).systems[name]
        for plan in (store.plan, replace(store.plan, latency_rate=7))
    )
    assert before.p99_ms
    assert after.p99_ms is None
    assert after.failures == before.failures


@pytest.mark.parametrize(
    ("plan", "options", "expected"),
    [
        (Plan(), {}, 30),
        (Plan(), {"rate": 50}, 50),
        (Plan(), {"rate": 150, "latency_rate": 20}, 20),
        (plan_of(rate=150, latency_rate=20), {"rate": 150}, 20),
        (plan_of(), {"rate": 400}, 400),
    ],
)
def test_latency_rate_follows_a_new_rate_unless_it_is_given(plan, options, expected):
    assert _apply_options_to_plan(plan, (), None, (), **options).latency_rate == expected


@pytest.mark.parametrize(("busy_share", "is_saturated"), [(0.5, False), (0.6, True)])
def test_latency_records_whether_the_machine_was_half_idle(tmp_path, busy_share, is_saturated):
    evidence = record.read(write_sample_drill(tmp_path / "run"))
    at_ms = evidence.verdict.course.steady_ms + 1000
    sample = MachineSample(
        at_ms=at_ms,
        cores=2,
        busy_share=busy_share,
        others_share=0,
        pressure=None,
        generator_cores=0.1,
        runner_cores=0,
        cluster_cores={},
    )
    starting = replace(sample, at_ms=at_ms - 1500, busy_share=1.0)
    generator = GeneratorSample(at_ms=at_ms, worker=0, cpu_cores=0.1, lag_ms=1)
    history = dataclasses.replace(
        evidence.history, machine=[starting, sample], generator=[generator]
    )
    steady = observe(dataclasses.replace(evidence, history=history), [STEADY])["steady"]
    assert (steady.busy_share, steady.is_saturated) == (busy_share, is_saturated)


def test_only_the_fleet_has_a_connection_per_terminal():
    fleet, shared = (drill_of([s], "new", find("renewed-3node"), 50) for s in (SITE_FLEET, SITE))
    assert fleet.load.connections == fleet.load.terminals == shared.load.terminals
    assert not shared.load.connections
