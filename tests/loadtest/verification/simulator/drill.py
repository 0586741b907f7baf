"""Runs a drill file on a simulated cluster.

Invariants are checked at every step. A drill is rejected if it needs packet loss below TCP, a CPU
quota, a permanent disk failure, a flipped bit in a database file, or a change of rate or business
date.

Three more drills give no meaningful result. `leader-deaf` needs TCP to time out a one-way link.
`terminals-cut` and `leader-cut-from-terminals` need nodes that forward requests.
"""

from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from coordinator.election.cold_start import RESUME_EVENT
from coordinator.keyvalue import Put
from coordinator.records import EventRecord
from deploy.clusters import ClusterError
from deploy.topology import find
from loadtest.client.history import Mark, Result, ResultRecord
from loadtest.drills.control.load_control import LoadControl
from loadtest.drills.control.nemesis import Nemesis
from loadtest.drills.control.operators import ScriptedOperator
from loadtest.drills.control.survey import has_limited_site, service_probes, summarise_probes
from loadtest.drills.definition.drill import Drill
from loadtest.drills.definition.scaling import scale_thresholds
from loadtest.drills.runner import run_steps
from loadtest.drills.steps.base import StepContext
from loadtest.drills.verdict.evaluation import evaluate_run, prepare_run
from loadtest.drills.verdict.halts import find_halts
from loadtest.drills.verdict.result import RunResult, summarise_events
from loadtest.evidence.events import EventLog, ServicesProbed, parse_process_log
from loadtest.evidence.metrics import quantile
from loadtest.load.plan import Progress
from loadtest.runs.watch import ClusterObserver
from loadtest.verification.simulator.checks import final_checks
from loadtest.verification.simulator.plan import BUSINESS_DATE, UNIX_AT_ZERO_MS
from tests.loadtest.verification.simulator.cluster import SimulatedCluster

_TERMINALS: Final = 20
_RATE: Final = 25.0
_DRAIN_TIMEOUT_S: Final = 20.0


def play_drill(drill: Drill, seed: int, keep: Path) -> tuple[RunResult, EventLog]:
    """Run a drill and return its verdict and event log. Operator output goes in `keep`.

    Raises `Violation` if an invariant is violated.
    """
    topology = drill.changed(find(drill.topology))
    thresholds = scale_thresholds(drill, topology).thresholds
    with SimulatedCluster(topology, seed, terminals=_TERMINALS, rate=_RATE) as cluster:
        for terminal in cluster.world.terminals:
            terminal.policy = terminal.policy.with_hedging(drill.load.hedge is not False)
        cluster.start()
        log = EventLog(clock=cluster.now_ms)
        load = LoadControl(
            cluster,
            _RATE,
            _TERMINALS,
            BUSINESS_DATE,
            log,
            downtime_limit_ms=thresholds.longest_gap_ms,
            counts_refusals=lambda: has_limited_site(cluster.topology),
        )
        generator = load.generator = SimLoadGenerator(cluster, load)
        observer = ClusterObserver(cluster, log)
        nemesis = Nemesis(cluster, observer, log)
        operators = SimOperator(cluster, observer, log, keep)
        stage = StepContext(cluster, observer, nemesis, load, operators, log, generator.survey)
        run_steps(drill.steps, stage, drill.longest_s, lambda doing: None)
        generator.close()
        summary = summarise_events(log.events)
        offered = [len(each.offered) for each in log.events if isinstance(each, ServicesProbed)]
        summary = replace(summary, services=min(offered, default=None))
        evidence = final_checks.collect_evidence(cluster.world)
        node_logs = [
            msgspec.structs.replace(entry, at_ms=entry.at_ms - UNIX_AT_ZERO_MS)
            for name in cluster.world.nodes
            for entry in parse_process_log(cluster.read_log(name))
        ]
        halts = find_halts(log.events, node_logs)
        return evaluate_run(prepare_run(thresholds, summary, evidence, log.events), halts), log


class SimOperator(ScriptedOperator):
    """Writes to the simulated etcd."""

    def resume(self, site: str, other: str) -> None:
        world = self._cluster.world
        event = EventRecord(world.wall_ms(), world.operator.name, site, RESUME_EVENT, 0, 0, "")
        key = world.etcd.keys.event(event.at_ms, world.operator.name, site)
        world.etcd.transact(world.operator.name, (), [Put(key, event.to_json())])


class SimLoadGenerator:
    """Presents the simulated terminals to a drill as its load generator."""

    def __init__(self, cluster: SimulatedCluster, load: LoadControl) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._load = load
        self._records_seen = 0
        self._rounds = 0
        self._record_marker("load began")
        self._schedule_progress_report()

    def check(self) -> None:
        """Do nothing: simulated terminals cannot exit unexpectedly."""

    def change_rate(self, times: float) -> None:
        """Raises `ClusterError` unless `times` is 1: the rate is fixed."""
        if times != 1:
            raise ClusterError("simulated terminals have one rate")

    def roll_over(self) -> None:
        """Raise `ClusterError`: simulated terminals cannot change their business date."""
        raise ClusterError("simulated terminals have one business date")

    def survey(self, within_s: float) -> ServicesProbed:
        """Send one payment per service, each from its own terminal, to see which are available."""
        self._rounds += 1
        requests = service_probes(self._rounds, BUSINESS_DATE)
        for terminal, request in zip(self._world.terminals, requests, strict=False):
            terminal.enqueue(request)
        keys = {request.key for request in requests}

        def responses() -> list[ResultRecord]:
            """Return the responses received so far for the survey's probe payments."""
            return [each for each in self._world.history.heard if each.key in keys]

        self._cluster.wait(lambda: len(responses()) == len(keys), within_s, 0.1)
        return summarise_probes(requests, responses())

    def close(self) -> None:
        """Stop arrivals, then wait for terminals to drain and replicas to converge."""
        self._record_marker("arrivals stopped")
        for terminal in self._world.terminals:
            terminal.stop()
        self._cluster.wait(self._is_drained, _DRAIN_TIMEOUT_S, 0.25)

    def _is_drained(self) -> bool:
        """Whether all terminals are idle and all replicas have converged."""
        idle = all(terminal.idle for terminal in self._world.terminals)
        return idle and not final_checks.why_not_converged(self._world)

    def _record_marker(self, name: str) -> None:
        """Add a timestamped marker to the history."""
        self._world.lines.append(Mark(name, self._cluster.now_ms()))

    def _schedule_progress_report(self) -> None:
        """Schedule the next load statistics report in one second of virtual time."""
        self._world.timeline.after(1_000.0, self._report_progress)

    def _report_progress(self) -> None:
        """Report the last second's progress, as the real load generator does."""
        self._schedule_progress_report()
        lines, self._records_seen = self._world.lines[self._records_seen :], len(self._world.lines)
        responses = [each for each in lines if isinstance(each, ResultRecord)]
        served = [each for each in responses if each.result not in (Result.UNKNOWN, Result.REFUSED)]
        waits = [each.heard_ms - each.intended_ms for each in served]
        self._load.record_progress(
            Progress(
                at_s=self._cluster.now_ms() / 1000,
                rate=len(served),
                refused=sum(each.result is Result.REFUSED for each in responses),
                p50_ms=quantile(waits, 0.50),
                p99_ms=quantile(waits, 0.99),
                heard=len(responses),
                unknown=0,
                waiting=sum(not terminal.idle for terminal in self._world.terminals),
            )
        )
