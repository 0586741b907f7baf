"""`kessai drill run --on ssh` and `kessai drill stop`."""

import os
from collections.abc import Callable, Sequence
from dataclasses import asdict

import click

from coordinator.runtime.installation import doc_path
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_json, print_result, progress_printer
from deploy.cli.options import TOPOLOGY_VARIABLE, cli_errors, cluster_of, topology_option
from deploy.clusters.interface import NotAble
from deploy.local.started import CLUSTERS
from deploy.topology import Topology, with_certificates
from deploy.topology import find as find_topology
from loadtest.cli.drill.live import SafetyOptions
from loadtest.cli.drill.options import find_drill
from loadtest.cli.real_acquirers import refuse_real_acquirers
from loadtest.drills.definition.drill import Drill, DrillError, catalogue, find
from loadtest.drills.steps.load import MeasureCapacity
from loadtest.evidence.ruling import Ruling
lazy from deploy.cli.actions import operator, record_action, record_result
lazy from deploy.hosts.cluster import SshCluster
lazy from loadtest.drills.attached import preflight
lazy from loadtest.drills.attached.lock import DrillLock
lazy from loadtest.drills.attached.runner import AttachedDrillRunner, stop_drill
lazy from loadtest.drills.file_traffic import FileTraffic
lazy from loadtest.drills.runner import DrillResult, RunOptions
lazy from loadtest.runs.progress import ProgressReporter


class HostDrills:
    """Runs drills on the installed cluster of the topology file `source`.

    Without one, `KESSAI_TOPOLOGY` names it. Local drills start their own cluster, and ignore that.
    """

    def __init__(self, source: str, options: SafetyOptions) -> None:
        source = source or os.environ.get(TOPOLOGY_VARIABLE, "")
        if not source:
            raise click.UsageError(
                f"--on ssh needs --topology or {TOPOLOGY_VARIABLE}, a file with [[hosts]]"
            )
        topology = find_topology(source)
        self.source = source
        self.obstacle = ""
        self._topology = with_certificates(topology, CLUSTERS / topology.cluster)
        self._options = options
        self._limits = options.limits

    def find(self, name: str) -> Drill:
        """Load a drill for these hosts. Raises `DrillError`."""
        return find_drill(name, self.source)

    def built_in(self, log: Callable[[str], None]) -> list[str]:
        """Return the names of the built-in drills that these hosts support; log those left out."""
        names = []
        with _hosts_of(self._topology) as cluster:
            unsupported = cluster.unsupported_faults()
        for each in catalogue():
            if reason := preflight.reason_to_omit(each, self._topology):
                log(f"left out: {each.name}: {reason}")
                continue
            try:
                preflight.require_supported(find(each.name, self.source), self._topology)
                preflight.require_host_support(each, unsupported)
                names.append(each.name)
            except (DrillError, NotAble) as problem:
                log(f"left out: {problem}")
        return names

    def approve(
        self,
        drills: Sequence[Drill],
        rate: float | None,
        traffic: FileTraffic | None,
        *,
        as_json: bool,
        hide_steps: bool = False,
    ) -> None:
        """Run the drills' preflight checks, print their plan, and get the user's confirmation.

        A dry run exits here.
        """
        name, log = self._topology.cluster, progress_printer(as_json)
        for drill in drills:
            preflight.require_supported(drill, self._topology)
        if not self._options.allow_real_acquirers:  # whatever its mix, a drill probes all services
            refuse_real_acquirers(self._topology)
        if self._options.confirm is not None:
            self._options.require_confirmation("cluster", name)
        with _hosts_of(self._topology) as cluster:
            cluster.require_drills_allowed()
            unsupported = cluster.unsupported_faults()
            for drill in drills:
                preflight.require_host_support(drill, unsupported)
                preflight.require_prometheus_ready(drill, self._topology)
            DrillLock(self._topology).require_free()
            preflight.require_ready(drills[0], cluster)
            plans = {each.name: list(preflight.preview(each, cluster)) for each in drills}
        if hide_steps:
            plans = {each: ["random faults, hidden until the end"] for each in plans}
        for drill in drills:
            log(f"{drill.name} on {name}, {_describe_load(drill, rate, traffic)}:")
            log("\n".join(f"  {step}" for step in plans[drill.name]))
        log(
            f"The drill aborts after {self._limits.abort_after_s:g} s without service. Hosts undo "
            f"a fault after {self._limits.repair_after_s:g} s. Test payments stay in the ledger."
        )
        if self._options.dry_run:
            log("dry run: nothing changed")
            if as_json:
                print_json(
                    {"changed": False, "cluster": name, "steps": plans, **asdict(self._limits)}
                )
            click.get_current_context().exit()
        self._options.require_confirmation("cluster", name)

    def run(self, drill: Drill, options: RunOptions, reporter: ProgressReporter) -> DrillResult:
        """Run one drill on the live SSH cluster, after the user has approved it."""
        self.obstacle = "did not pass"
        os.environ.pop("KESSAI_TLS", None)  # load and probes both use the topology's certificate
        record_action(self._topology, "drill-requested", drill.name)
        with _hosts_of(self._topology) as hosts:
            runner = AttachedDrillRunner(drill, hosts, options, reporter, self._limits, operator())
            result = runner.run()
        if result.verdict.ruling is Ruling.PASS:
            self.obstacle = ""
        return result


def _describe_load(drill: Drill, rate: float | None, traffic: FileTraffic | None) -> str:
    """Describe the load that a drill will send, for the confirmation prompt."""
    if traffic:
        return f"at {drill.load.rate:g} requests/s, plus {traffic}"
    if any(isinstance(step, MeasureCapacity) for step in drill.steps):
        return "raising the load until the cluster saturates"
    return f"at {rate or drill.load.rate:g} requests/s"


def _hosts_of(topology: Topology) -> SshCluster:
    """Open the topology's SSH cluster. Raises a usage error if it has no hosts or etcd."""
    cluster = cluster_of(topology, as_json=True)
    if not isinstance(cluster, SshCluster):
        raise click.UsageError(f"{topology.cluster} has no [[hosts]]: see {doc_path('install.md')}")
    if not topology.etcd_endpoints:
        raise click.UsageError(f"{topology.cluster} has no etcd to hold the drill lock")
    return cluster


@click.command()
@topology_option
@json_option
@changes_cluster(check_with="status")
def stop(topology: Topology, as_json: bool) -> None:
    """Stop a drill on the cluster's hosts and repair its faults."""
    with cli_errors(), _hosts_of(topology) as cluster:
        owner, repaired = stop_drill(cluster)
    if owner or repaired:
        record_result(topology, "drill-stopped", owner or f"repaired {', '.join(repaired)}")
    print_result(
        as_json,
        {"stopped": owner, "repaired": repaired},
        f"stopped and unlocked: {owner}" if owner else "no drill held the lock",
        *(f"{host}: repaired {', '.join(faults)}" for host, faults in repaired.items()),
    )
