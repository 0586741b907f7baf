"""Invented results, for tests that start no cluster."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from loadtest.evidence.latency import FaultLatency, Latency
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Capacity, Impact, Run, SteadyState
from loadtest.review.plan import Job, Plan
from loadtest.review.store import ReviewStore

LATENCY = Latency(20, 40, 100)
IMPACT = Impact(
    100,
    60,
    DowntimeEnd.ITSELF,
    0,
    0,
    7,
    False,
    FaultLatency("kill", ("a1",), LATENCY, None, LATENCY),
)
FORCED = replace(IMPACT, downtime_ms=10_400, ended_by=DowntimeEnd.OPERATORS, lost=117, services=1)
OUTAGE = replace(IMPACT, downtime_ms=12_000, ended_by=DowntimeEnd.REPAIR, services=0)


def plan_of(*topologies: str, **settings: object) -> Plan:
    return replace(Plan(quick=True, repeat=1), **settings).with_topologies(topologies, None)


def run_of(job: Job) -> Run:
    special = {"steady": SteadyState(LATENCY), "capacity": Capacity(300 + job.seed)}
    special["site-during-standby-outage"] = OUTAGE
    if job.topology.sites[-1].batch_every_ms:
        special |= {"site": FORCED, "leader-during-maintenance": FORCED, "switch": OUTAGE}
        special |= {"site-hangs": OUTAGE, "site-vanishes": OUTAGE}
    observations = {each.name: special.get(each.name, IMPACT) for each in job.batch}
    run = Run(job.name, job.topology, job.seed, 50, "a laptop", observations, 50, "run", "seal")
    return replace(run, date="2026-05-29", version="1.2.3")


def completed(plan: Plan) -> list[Run]:
    return [run_of(job) for job in plan.missing([])]


def stored(folder: Path, plan: Plan, runs: list[Run]) -> ReviewStore:
    store = ReviewStore(folder)
    store.plan, store.runs = plan, runs
    store.save()
    return store
