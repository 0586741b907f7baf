"""Runs a drill file on a simulated cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.topology import find
from loadtest.client.history import Mark, Result, ResultRecord
from loadtest.drills.drill import Drill
from loadtest.drills.load_control import LoadControl
from loadtest.drills.nemesis import Nemesis
from loadtest.drills.operators import ScriptedOperator
from loadtest.drills.record import judge_evidence
from loadtest.drills.runner import run_steps
from loadtest.drills.steps import StepContext
from loadtest.drills.survey import one_of_each, surveyed
from loadtest.drills.verdict import DrillVerdict, summarise_events
from loadtest.evidence.events import EventLog, ServicesProbed
from loadtest.evidence.metrics import quantile
from loadtest.load.plan import Progress
from loadtest.runs.watch import ClusterObserver
from loadtest.simulator import final_checks
from loadtest.simulator.cluster import SimulatedCluster
from loadtest.simulator.terminals import BUSINESS_DATE

_TERMINALS: Final = 20
_RATE: Final = 25.0
_DRAIN_TIMEOUT_S: Final = 20.0


def play_drill(drill: Drill, seed: int, keep: Path) -> tuple[DrillVerdict, EventLog]:
    """Run a drill and return its verdict and event log. Operator output goes in `keep`.

    Raises `Violation` if an invariant is violated.
    """
    topology = drill.changed(find(drill.topology))
    with SimulatedCluster(topology, seed, terminals=_TERMINALS, rate=_RATE) as cluster:
        for terminal in cluster.world.terminals:
            terminal.policy = terminal.policy.with_hedging(drill.load.hedge is not False)
        cluster.start()
        log = EventLog(clock=cluster.now_ms)
        load = LoadControl(cluster, _RATE, _TERMINALS, BUSINESS_DATE, log, fitted=True)
        shops = load.generator = SimLoadGenerator(cluster, load)
        observer = ClusterObserver(cluster, log)
        nemesis = Nemesis(cluster, observer, log)
        operators = ScriptedOperator(cluster, observer, log, keep)
        stage = StepContext(cluster, observer, nemesis, load, operators, log, shops.survey)
        run_steps(drill.steps, stage, drill.longest_s, lambda doing: None)
        shops.close()
        course = summarise_events(log.events)
        offered = [len(each.offered) for each in log.events if isinstance(each, ServicesProbed)]
        course = replace(course, services=min(offered, default=None))
        return judge_evidence(drill.thresholds, course, final_checks.evidence(cluster.world)), log


class SimLoadGenerator:
    """Presents the simulated terminals to a drill as its load generator."""

    def __init__(self, cluster: SimulatedCluster, load: LoadControl) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._load = load
        self._heard = 0
        self._rounds = 0
        self._mark("load began")
        self._look_later()

    def check(self) -> None:
        """Do nothing: simulated terminals cannot exit unexpectedly."""

    def change_rate(self, times: float) -> None:
        """Raises `ClusterError` unless `times` is 1: the rate is fixed."""
        if times != 1:
            raise ClusterError("simulated terminals have one rate")

    def roll_over(self) -> None:
        """Raises `ClusterError`."""
        raise ClusterError("simulated terminals have one business date")

    def survey(self, within_s: float) -> ServicesProbed:
        """Send one payment per service, each from its own terminal, to see which are available."""
        self._rounds += 1
        requests = one_of_each(self._rounds, BUSINESS_DATE)
        for terminal, request in zip(self._world.terminals, requests, strict=False):
            terminal.ask(request)
        keys = {request.key for request in requests}

        def heard() -> list[ResultRecord]:
            return [each for each in self._world.history.heard if each.key in keys]

        self._cluster.wait(lambda: len(heard()) == len(keys), within_s, 0.1)
        return surveyed(requests, heard())

    def close(self) -> None:
        """Stop arrivals, then wait for terminals to drain and replicas to converge."""
        self._mark("arrivals stopped")
        for terminal in self._world.terminals:
            terminal.stop()
        self._cluster.wait(self._at_rest, _DRAIN_TIMEOUT_S, 0.25)

    def _at_rest(self) -> bool:
        idle = all(terminal.idle for terminal in self._world.terminals)
        return idle and not final_checks.why_not_converged(self._world)

    def _mark(self, name: str) -> None:
        self._world.lines.append(Mark(name, self._cluster.now_ms()))

    def _look_later(self) -> None:
        self._world.timeline.after(1_000.0, self._look)

    def _look(self) -> None:
        """Report the last second's progress, as the real load generator does."""
        self._look_later()
        lines, self._heard = self._world.lines[self._heard :], len(self._world.lines)
        heard = [each for each in lines if isinstance(each, ResultRecord)]
        served = [each for each in heard if each.result not in (Result.UNKNOWN, Result.REFUSED)]
        waits = [each.heard_ms - each.intended_ms for each in served]
        self._load.hear(
            Progress(
                at_s=self._cluster.now_ms() / 1000,
                rate=len(served),
                refused=sum(each.result is Result.REFUSED for each in heard),
                p50_ms=quantile(waits, 0.50),
                p99_ms=quantile(waits, 0.99),
                heard=len(heard),
                unknown=0,
                waiting=sum(not terminal.idle for terminal in self._world.terminals),
            )
        )
