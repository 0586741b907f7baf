"""What `kessai load` does differently for a Kessai cluster and for a user's own system."""

import math
import os
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Final, Protocol

import click
import msgspec

from coordinator.tls.names import CertificateError
from deploy.cli.options import cluster_of, require_reachable
from deploy.clusters import ClusterError
from deploy.clusters.directory import directory
from deploy.clusters.interface import Cluster
from deploy.inputs.values import InputError
from deploy.local import started
from deploy.topology import Topology
from kessai_client.discovery import detect_proxy
from kessai_client.endpoints import Directory
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool
from loadtest.cli.load_options import (
    Traffic,
    TrafficOptions,
)
from loadtest.cli.machine_check import warn_if_busy
from loadtest.cli.params import refuse_options
from loadtest.cli.real_acquirers import refuse_real_acquirers
from loadtest.cli.system_option import NEEDS_CLUSTER
from loadtest.client.history import History
from loadtest.drills.definition.thresholds import OF_CLUSTERS, Thresholds
from loadtest.drills.verdict.criteria import Criteria
from loadtest.evidence.charges import LISTING, SYSTEM, Listing
from loadtest.evidence.cluster_events import CLUSTER_EVENTS
from loadtest.evidence.cluster_health import CLUSTER_HEALTH, ClusterHealth, ClusterState
from loadtest.evidence.events import EventLog, LeaderObserved
from loadtest.gate.disk_space import check_disk_space
from loadtest.gate.health import fetch_events, observe
from loadtest.gate.ramp import RAMP
from loadtest.gate.run import LoadTarget
from loadtest.load.plan import LoadPlan
from loadtest.load.preflight import certificate_problem
from loadtest.load.schedule import MAX_TERMINALS
from loadtest.own_system.books.listing import save_charges
from loadtest.own_system.books.system import OwnSystem, close_log, log_path
from loadtest.own_system.sending.capabilities import check_mix, list_methods
from loadtest.own_system.sending.traffic import SALES
from loadtest.runs import collect
from loadtest.runs.acquirer_evidence import save_acquirers
from loadtest.runs.progress import ProgressReporter
from loadtest.runs.seal import EVENTS, write_json
from loadtest.verdicts.metrics import LATENCIES, SHARED_LIMITS

_Log = Callable[[str], None]
_CLUSTER_OPTIONS: Final = {
    *("topology", "replay", "scenario", "no_hedge", "web"),
    *("allow_real_acquirers", "require_healthy"),
}
_START_UP_S: Final = 10.0
"""How long `--require-healthy` waits for a cluster that was just started to become whole."""

_WITHOUT_CHECK: Final = "To run without checking the money, add --no-verify"

_REPEATED_SHARE: Final = 0.02
_OVERLAPPED_SHARE: Final = 0.01


class Target(LoadTarget, Protocol):
    """A `LoadTarget` that can also check and plan a run. Methods raise `InputError`."""

    def accept(self, traffic: Traffic, sending: TrafficOptions) -> Traffic:
        """Refuse traffic that must not be sent, and fill in the target's own defaults."""

    def prepare(self, plan: LoadPlan, criteria: Criteria, log: _Log) -> LoadPlan:
        """Check that the test can run, and return the plan with its destination."""

    def describe(self, folder: Path, log: _Log) -> None:
        """Record the target in a new evidence folder."""

    def release(self, folder: Path, log: _Log) -> None:
        """Clean up, however the test has ended."""


def choose_target(
    topology: Topology | None,
    system: Path | None,
    allow_real_acquirers: bool,
    connections: int | None,
    limits: Thresholds,
) -> Target:
    """Return the target that the options select, after refusing those that do not apply to it."""
    if system is None:
        assert topology is not None
        if limits.about_acquirers and not topology.acquirers:
            raise click.UsageError(
                f"--limit {limits.about_acquirers[0]}: the cluster has no acquirer"
            )
        if _limits_latency(limits):
            _require_round_trip(topology)
        return ClusterTarget(topology, allow_real_acquirers)
    refuse_options(_CLUSTER_OPTIONS, NEEDS_CLUSTER)
    remedy = "a decline counts as a refusal, so use --max-refused-percent"
    refuse_options({"max_declined_percent"}, f"cannot be used with --system: {remedy}")
    for name in sorted(OF_CLUSTERS):
        if getattr(limits, name) is not None:
            raise click.UsageError(f"--limit {name} {NEEDS_CLUSTER}")
    return SystemTarget(system, connections)


def _limits_latency(limits: Thresholds) -> bool:
    """Whether any of the limits is on the latency of some requests."""
    by_type = (SHARED_LIMITS[name] for named in (limits.by_type or {}).values() for name in named)
    others = (limits.steady_p50_ms, limits.acquirer_p99_ms)
    return any(each in LATENCIES for each in (*limits.given_limits, *by_type)) or any(others)


def _require_round_trip(topology: Topology) -> None:
    """Refuse a cluster on loopback whose topology puts its sites apart."""
    if topology.rtt_ms and started.is_local(topology, started.CLUSTERS):
        raise click.UsageError(
            f"this local cluster lacks its topology's rtt_ms of {topology.rtt_ms:g}, so it cannot "
            "meet a latency limit; use `kessai drill run` or `kessai capacity`, which emulate it"
        )


class ClusterTarget:
    """A running Kessai cluster, which is only read."""

    def __init__(self, topology: Topology, allow_real_acquirers: bool) -> None:
        self._topology = topology
        self._allow_real_acquirers = allow_real_acquirers
        self._start: collect.Start | None = None
        self._before = ClusterState(unknown="not observed")

    def accept(self, traffic: Traffic, sending: TrafficOptions) -> Traffic:
        """Refuse card payments that would reach a real acquirer."""
        if not self._allow_real_acquirers:
            refuse_real_acquirers(self._topology, traffic.services)
        return traffic

    def prepare(self, plan: LoadPlan, criteria: Criteria, log: _Log) -> LoadPlan:
        """Check the nodes, the machine and the disk space, and note the cluster's state."""
        topology = self._topology
        plan = msgspec.structs.replace(plan, nodes=reachable_nodes(topology))
        if criteria.is_ramp:
            _require_round_trip(topology)  # every step has a limit on latency
            warn_if_busy(self._open())
        ledgers = len(topology.nodes) if criteria.verify else 0
        folder = Path(plan.history).parent
        check_disk_space(folder, criteria.profile, ledgers, log, _local_replicas(topology))
        wait_s = _START_UP_S if criteria.thresholds.require_healthy else 0.0
        self._before = observe(self._open(), wait_s)
        try:
            self._start = collect.attach(self._open()) if criteria.verify else None
        except (CertificateError, ClusterError) as problem:
            raise InputError(f"{problem}. {_WITHOUT_CHECK}") from problem
        return plan

    def describe(self, folder: Path, log: _Log) -> None:
        """Record the cluster's health and acquirers, and warn of faults and real acquirers."""
        write_json(folder / CLUSTER_HEALTH, ClusterHealth(self._before))
        if self._before.faults:
            log(f"warning: the cluster is {self._before.describe()}")
        save_acquirers(folder, self._topology)
        for name in (each.name for each in self._topology.acquirers if not each.simulated):
            log(f"warning: {name} is a real acquirer, and will receive this test's card payments")

    def attach(self, criteria: Criteria) -> Cluster:
        """Return the cluster."""
        return self._open()

    def collect(self, plan: LoadPlan, criteria: Criteria, reporter: ProgressReporter) -> None:
        """Record the cluster's health and events, resolve unknown outcomes, and export ledgers."""
        folder = Path(plan.history).parent
        # First, because the export waits for the cluster to recover.
        after = observe(self._open())
        write_json(folder / CLUSTER_HEALTH, ClusterHealth(self._before, after))
        if criteria.thresholds.new_leader is not None:
            for state in (self._before, after):
                EventLog(folder / EVENTS).add(LeaderObserved(state.leader, state.epoch))
        if events := fetch_events(self._open()):
            write_json(folder / CLUSTER_EVENTS, events)
        if criteria.verify:
            log = EventLog(folder / EVENTS, reporter.log)
            log.note("reading this run's payments from the ledgers")
            collect.gather(folder, self._open(), log, plan.seed, self._start)
        elif criteria.is_ramp:  # a living cluster can tell what saturation left open
            collect.resolve(folder, self._open().topology, plan.seed)

    def release(self, folder: Path, log: _Log) -> None:
        """Do nothing: the cluster keeps running."""

    def _open(self) -> Cluster:
        """Open the cluster anew each time, as nodes may have moved during the load."""
        return cluster_of(started.current(self._topology))


class SystemTarget:
    """A user's own system."""

    def __init__(self, path: Path, connections: int | None) -> None:
        self._path = path
        self._connections = connections

    @cached_property
    def _system(self) -> OwnSystem:
        """The user's file, which is run at its first use."""
        return OwnSystem.load(self._path)

    def accept(self, traffic: Traffic, sending: TrafficOptions) -> Traffic:
        """Use enough terminals that half are free even if every reply takes `timeout_s`.

        The profiles' numbers suit Kessai's latency. With a slower system, customers would queue at
        the terminals, and that wait would count as the system's. A ramp keeps its number, which
        bounds the connections beyond saturation.
        """
        profile = traffic.profile
        if not sending.terminals and profile.name != RAMP.name:
            needed = math.ceil(2 * profile.rate * self._system.file.timeout_s)
            profile = replace(profile, terminals=min(MAX_TERMINALS, max(profile.terminals, needed)))
        check_mix(traffic.mix or SALES)
        return replace(traffic, profile=profile, mix=traffic.mix or SALES)

    def prepare(self, plan: LoadPlan, criteria: Criteria, log: _Log) -> LoadPlan:
        """Check the disk space, and send the trial payment."""
        folder, system = Path(plan.history).parent, self._system
        if criteria.verify and not system.file.can_list:
            raise InputError(
                f"{self._path}: has no method charges or look_up, so lost payments and duplicate "
                f"charges cannot be found. {_WITHOUT_CHECK}"
            )
        check_disk_space(folder, criteria.profile, 0, log)
        requests = criteria.profile.requests / plan.terminals
        planned = system.plan(log_path(folder), requests, self._connections)
        limit_s = (criteria.thresholds.longest_gap_ms or 0.0) / 1000
        planned = msgspec.structs.replace(planned, allowed_wait_s=limit_s)
        # Terminals that retry rely on idempotency, and a run without faults would never test it.
        if system.file.sends_again:
            # A host may allow a terminal only one line.
            overlapped = _OVERLAPPED_SHARE if system.file.connection == "pool" else 0.0
            planned = msgspec.structs.replace(
                planned, repeated_share=_REPEATED_SHARE, overlapped_share=overlapped
            )
        methods = list_methods(system.file, plan.mix)
        system.try_out(log, lists=criteria.verify, methods=methods)
        planned = system.open_accounts(planned, plan, criteria.profile.requests)
        return msgspec.structs.replace(plan, system=planned)

    def describe(self, folder: Path, log: _Log) -> None:
        """Record what the file declares."""
        write_json(folder / SYSTEM, self._system.file)
        self._system.save_opening(folder)

    def attach(self, criteria: Criteria) -> None:
        """Do nothing: the system's processes are unknown."""

    def collect(
        self, plan: LoadPlan, criteria: Criteria, reporter: ProgressReporter
    ) -> History | None:
        """List the charges, if they are to be checked."""
        folder = Path(plan.history).parent
        if criteria.verify:
            log = EventLog(folder / EVENTS, reporter.log)
            return save_charges(self._system, plan, log, repeats=True)
        write_json(folder / LISTING, Listing(problem="--no-verify was given"))
        return None

    def release(self, folder: Path, log: _Log) -> None:
        """Name the log of the user's code, if it has printed anything."""
        close_log(log_path(folder), log)


def _local_replicas(topology: Topology) -> int:
    """Count the copies of the ledger that `kessai up` keeps in the state directory."""
    if topology.hosts or started.CLUSTERS / topology.cluster not in started.started():
        return 0
    return len(topology.database_servers if topology.postgres else topology.nodes)


def reachable_nodes(topology: Topology) -> Directory:
    """Return the nodes' addresses, after checking that the cluster and client certificate work."""
    require_reachable(topology)
    nodes = directory(topology)
    tls = os.environ.get("KESSAI_TLS", nodes.tls)
    if problem := certificate_problem(tls, nodes.endpoints):
        raise click.ClickException(problem)
    with ChannelPool(tls) as channels:
        return detect_proxy(nodes, channels, RetryPolicy())
