"""Invented results, for tests that start no cluster."""

from pathlib import Path

from msgspec.structs import replace

from loadtest.availability.assumptions import Prices, load_assumptions
from loadtest.evidence.latency import FaultLatency, Latency
from loadtest.reports.model import DowntimeEnd
from loadtest.review.observations import Capacity, Impact, Run, SteadyState
from loadtest.review.plan import DEFAULT_LATENCY_RATE, Job, Plan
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
FORCED = replace(
    IMPACT, downtime_ms=10_400, ended_by=DowntimeEnd.OPERATORS, lost=117, services=1, forced=True
)
OUTAGE = replace(IMPACT, downtime_ms=12_000, ended_by=DowntimeEnd.REPAIR, services=0)
PRICES = Prices(server=1_000_000, switch=100_000, site=9_000_000, link=500_000, witness=2_000_000)
NO_EVENTS = {
    name: {"per_year": 0}
    for name in (
        *("node", "etcd", "switch", "link", "rack", "site", "disaster", "software"),
        *("maintenance", "standby_maintenance"),
    )
}
# Few kinds of failure keep the model small.
FEW_EVENTS = load_assumptions().with_tables(
    {name: table for name, table in NO_EVENTS.items() if name not in ("site", "software")}
)
TARGETS_AND_PRICES = """
[targets]
rto_s = "1min"
rpo_s = 0
availability_percent = "99.999%"
p99_ms = 200

[prices]
server = "¥1,200,000"
switch = 300_000
site = 20_000_000
link = 6_000_000
witness = 2_400_000
"""


def plan_of(*topologies: str, **settings: object) -> Plan:
    return replace(Plan(quick=True, repeat=1), **settings).with_topologies(topologies, None)


def run_of(job: Job) -> Run:
    special = {"steady": SteadyState(LATENCY), "capacity": Capacity(300 + job.seed, node_cpu=0.3)}
    special["site-during-standby-outage"] = replace(FORCED, lost=480, services=7)
    special["site-without-witness"] = OUTAGE
    if job.topology.postgres:
        special["site-during-standby-outage"] = OUTAGE
    if job.topology.copies_min > 2:
        special |= dict.fromkeys(("standby", "site", "site-during-standby-outage"), OUTAGE)
    if job.topology.sites[-1].batch_every_ms:
        special |= {"site": FORCED, "leader-during-maintenance": FORCED, "switch": OUTAGE}
        special |= {
            "site-fleet": FORCED,
            "site-hangs": FORCED,
            "site-vanishes": OUTAGE,
            "site-during-maintenance": OUTAGE,
        }
    if not job.topology.sites[-1].batch_every_ms and job.topology.switching.mode == "manual":
        switched = replace(FORCED, lost=0, services=7, forced=False)
        special |= dict.fromkeys(("site", "site-fleet", "site-hangs", "site-vanishes"), switched)
        if job.topology.sites[0].switches == 1:
            special["switch"] = switched
    if job.name == "renewed-2node":
        special |= {"leader-during-standby-outage": OUTAGE, "site-during-maintenance": OUTAGE}
    if job.waits:
        special = {job.batch[0].name: OUTAGE}
    observations = {each.name: special.get(each.name, IMPACT) for each in job.batch}
    run = Run(job.name, job.topology, job.seed, 50, "a laptop", observations, 50, "run", "seal")
    if "steady" in observations:
        run = replace(run, latency_rate=DEFAULT_LATENCY_RATE, actual_rate=DEFAULT_LATENCY_RATE)
    return replace(run, date="2026-05-29", version="1.2.3", waits=job.waits)


def completed(plan: Plan) -> list[Run]:
    runs = [run_of(job) for job in plan.missing([])]
    return runs + [run_of(job) for job in plan.missing(runs)]


def stored(folder: Path, plan: Plan, runs: list[Run]) -> ReviewStore:
    store = ReviewStore(folder)
    store.plan, store.runs = plan, runs
    store.save()
    return store
