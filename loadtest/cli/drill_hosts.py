"""`kessai drill run --on ssh` and `kessai drill stop`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final

import click

from coordinator.runtime.installation import doc_path
from deploy.cli.actions import is_interactive, operator, record_action
from deploy.cli.json_output import json_option, print_json, print_result, progress_printer
from deploy.cli.options import TOPOLOGY_VARIABLE, cli_errors, cluster_of, topology_option
from deploy.cli.params import Duration
from deploy.clusters.interface import NotAble
from deploy.hosts.agent.fault import MAX_FAULT_S
from deploy.hosts.cluster import SshCluster
from deploy.local.line_record import ALLOW_FLAG
from deploy.local.started import CLUSTERS
from deploy.topology import Topology, with_certificates
from deploy.topology import find as find_topology
from loadtest.cli.params import option_group, refuse_options
from loadtest.cli.real_acquirers import allow_option, refuse_real_acquirers
from loadtest.drills.attached import preflight
from loadtest.drills.attached.lock import DrillLock
from loadtest.drills.attached.runner import AttachedDrillRunner, stop_drill
from loadtest.drills.control.guard import SafetyLimits
from loadtest.drills.definition.drill import Drill, DrillError, catalogue, find
from loadtest.drills.file_traffic import FileTraffic
from loadtest.drills.runner import DrillResult, RunOptions
from loadtest.drills.steps.load import MeasureCapacity
from loadtest.runs.progress import ProgressReporter


@dataclass(frozen=True, slots=True)
class HostOptions:
    """The options that apply only with `--on ssh`."""

    dry_run: bool
    confirm: str | None
    abort_after: float
    repair_after: float
    allow_real_acquirers: bool

    def refuse(self) -> None:
        """Raise a usage error if any option that needs `--on ssh` was given."""
        refuse_options({each.name for each in fields(self)}, "needs --on ssh")


host_options: Final = option_group(
    "on_hosts",
    HostOptions,
    click.option("--dry-run", is_flag=True, help="ssh: check the hosts and print the plan only."),
    click.option(
        "--confirm", metavar="CLUSTER", help="ssh: the cluster's name, to skip the prompt."
    ),
    click.option(
        "--abort-after",
        type=Duration(min=1),
        default=SafetyLimits().abort_after_s,
        show_default=True,
        help="ssh: repair and fail when no request is served for this long.",
    ),
    click.option(
        "--repair-after",
        type=Duration(min=1, max=MAX_FAULT_S),
        default=SafetyLimits().repair_after_s,
        show_default=True,
        help="ssh: hosts undo a fault after this long, even if this command dies.",
    ),
    allow_option,
)


class HostDrills:
    """Runs drills on the installed cluster of the topology file `source`.

    Without one, `KESSAI_TOPOLOGY` names it. Local drills start their own cluster, and ignore that.
    """

    def __init__(self, source: str, options: HostOptions) -> None:
        source = source or os.environ.get(TOPOLOGY_VARIABLE, "")
        if not source:
            raise click.UsageError(
                f"--on ssh needs --topology or {TOPOLOGY_VARIABLE}, a file with [[hosts]]"
            )
        topology = find_topology(source)
        self.source = source
        self._topology = with_certificates(topology, CLUSTERS / topology.cluster)
        self._options = options
        self._limits = SafetyLimits(options.abort_after, options.repair_after)

    @property
    def child_options(self) -> dict[str, object]:
        """Return the `--confirm`, `--abort-after` and `--repair-after` values for a subprocess."""
        return {
            "confirm": self._topology.cluster,
            "abort-after": self._limits.abort_after_s,
            "repair-after": self._limits.repair_after_s,
        }

    @property
    def child_flags(self) -> list[str]:
        """Return the options without a value for a subprocess."""
        return [ALLOW_FLAG] if self._options.allow_real_acquirers else []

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
            self._confirm()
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
        self._confirm()

    def run(self, drill: Drill, options: RunOptions, reporter: ProgressReporter) -> DrillResult:
        """Run one drill on the live SSH cluster, after the user has approved it."""
        os.environ.pop("KESSAI_TLS", None)  # load and probes both use the topology's certificate
        record_action(self._topology, "drill-requested", drill.name)
        with _hosts_of(self._topology) as hosts:
            return AttachedDrillRunner(
                drill, hosts, options, reporter, self._limits, operator()
            ).run()

    def _confirm(self) -> None:
        """Require the cluster's name, from `--confirm` or a prompt, before injecting faults."""
        name, answer = self._topology.cluster, self._options.confirm
        if answer is None and is_interactive():
            try:
                answer = click.prompt(f"Type the cluster's name ({name}) to start", err=True)
            except click.Abort:  # its exit status 1 would mean a failed drill
                answer = None
        if (answer or "").strip() != name:
            raise click.ClickException(f"not confirmed: to inject faults, pass --confirm {name}")


def _describe_load(drill: Drill, rate: float | None, traffic: FileTraffic | None) -> str:
    """Describe the load that a drill will send, for the confirmation prompt."""
    if traffic:
        return f"at {drill.load.rate:g} requests/s, plus {traffic}"
    if any(isinstance(step, MeasureCapacity) for step in drill.steps):
        return "raising the load until the cluster saturates"
    if rate:
        return f"at {rate:g} requests/s"
    top = drill.load.rate * max(drill.max_rate_multiple, drill.load.headroom)
    return f"at up to {drill.load.rate:g} requests/s, after a calibration up to {top:g}"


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
def stop(topology: Topology, as_json: bool) -> None:
    """Stop a drill on the cluster's hosts and repair its faults."""
    with cli_errors(), _hosts_of(topology) as cluster:
        owner, repaired = stop_drill(cluster)
    if owner or repaired:
        record_action(topology, "drill-stopped", owner or f"repaired {', '.join(repaired)}")
    print_result(
        as_json,
        {"stopped": owner, "repaired": repaired},
        f"stopped and unlocked: {owner}" if owner else "no drill held the lock",
        *(f"{host}: repaired {', '.join(faults)}" for host, faults in repaired.items()),
    )
