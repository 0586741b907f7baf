"""Runs single steps of a plan against any kind of cluster."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coordinator.etcd.admin import EtcdAdmin
from deploy.clusters import ClusterError, patience
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, ControlError
from deploy.clusters.waiting import wait_for_process
from deploy.operations import etcd_auth
from deploy.operations.alarms import fresh
from deploy.operations.reconfiguration import safety
from deploy.operations.reconfiguration.plan import Action, Step
from deploy.tls import certificates
from deploy.tls.checks import check_all
from deploy.topology import Topology
from deploy.topology.installed import encode_installed

_POLL_INTERVAL_S: Final = 0.3
_EXIT_CHECK_INTERVAL_S: Final = 5.0
_REREAD_TIMEOUT_S: Final = 10.0


@dataclass
class StepRunner:
    """`timeout_s` bounds each wait, of which a new node's catch-up is the longest."""

    cluster: Cluster
    timeout_s: float
    allow_downtime: bool = False
    report: Callable[[str], None] = lambda line: None

    def run(self, step: Step) -> None:
        """Run one step of a reconfiguration.

        Raises `ClusterError`, `CertificateError` or `EtcdRequestError`.
        """
        if step.action in (Action.STOP, Action.LEAVE, Action.RESTART):
            self._await(lambda: self._hazard(step))
            self._stop(step.name, leaving=step.action is not Action.RESTART)
        match step.action:
            case Action.CONFIGURE:
                assert step.topology is not None
                self._configure(step.topology)
            case Action.STOP:
                self._await(lambda: self._describe_pending_eviction(step.name))
            case Action.LEAVE:
                self._change_members(step.name, EtcdAdmin.remove_member)
            case Action.JOIN:
                self._join_etcd_member(step.name)
            case Action.START | Action.RESTART:
                self._start(step.name)
            case Action.SET_COPIES_MIN:
                self._await(lambda: self._request_copies_min(step.copies_min))

    def _request_copies_min(self, wanted: int) -> str:
        """Ask the leader for a new `copies_min`. Return what is awaited; empty once etcd has it.

        A leader may fail after it has accepted the request, so only etcd shows the outcome.
        """
        status = self.cluster.view()
        configuration = status.records.configuration if status.records else None
        if configuration and configuration.copies_min == wanted:
            return ""
        if (leader := safety.elected_leader(status)) is None:
            return "there is no leader"
        try:
            with Control(status.topology.control_endpoints[leader.node]) as control:
                return control.set_copies_min(wanted) or "etcd does not have the new value yet"
        except ControlError as problem:
            return str(problem)

    def _hazard(self, step: Step) -> str:
        """Return why a reconfiguration step would stop payments now; empty if it is safe.

        Checked again before each stop, because something may have failed since planning.
        """
        status = self.cluster.view()
        if status.statuses.get(step.name) and not status.serving:
            return "no node is serving"
        return next(safety.hazards([step], status, allow_downtime=self.allow_downtime), "")

    def _stop(self, name: str, *, leaving: bool = False) -> None:
        """Stop a process. If the process is being removed from its host, a failure only warns."""
        try:
            self.cluster.stop([name])  # even if it is not running, or systemd would restart it
        except ClusterError as problem:
            if not (leaving and self.cluster.topology.hosts):  # its host may be gone or broken
                raise
            self.report(f"warning: {name} could not be stopped: {problem}")

    def _describe_pending_eviction(self, name: str) -> str:
        """Return a waiting message while a node still counts as an in-sync replica; else empty."""
        topology = self.cluster.topology
        if name not in topology.terminal_endpoints or topology.postgres:
            return ""
        leader = self.cluster.view().leader
        if leader is None or any(each.startswith(f"{name}/") for each in leader.counted):
            return f"{name} has not left the in-sync set"
        return ""

    def _configure(self, new: Topology) -> None:
        """Issue any new certificates, and distribute the new topology."""
        before, folder = set(certificates.holders(self.cluster.topology)), Path(new.tls)
        if new.secured and certificates.has_ca_key(folder):
            changed = set(certificates.holders(new)) - before
            for finding in check_all(folder, new):
                if finding.holder in changed and not finding.ok:
                    certificates.reissue(folder, new.cluster, finding.holder)
        self.cluster.become(new)
        etcd_auth.add_users(new)
        for holder in before:
            if holder.role in certificates.SERVER_ROLES and holder.name not in new.programs:
                etcd_auth.remove_user(new, holder)
        # Until the nodes have reread their files, `kessai status` would report a mismatch.
        expected = {encode_installed(new)}
        self.cluster.wait(
            lambda: set(self.cluster.view().installed.values()) <= expected,
            _REREAD_TIMEOUT_S,
            _POLL_INTERVAL_S,
        )

    def _join_etcd_member(self, name: str) -> None:
        """Add the named member to the etcd cluster, and start it."""

        def add(etcd: EtcdAdmin, peers: str) -> None:
            """Add the member to etcd with an empty disk, unless etcd already lists it."""
            if etcd.member(peers) is None:  # so any data belongs to a removed member
                self._stop(name)
                self.cluster.replace_disk(name)
                etcd.add_member(peers)

        self._change_members(name, add)
        self._start(name)

    def _change_members(self, name: str, change: Callable[[EtcdAdmin, str], None]) -> None:
        """Apply a membership change to etcd, retrying while it is unavailable."""
        topology = self.cluster.topology
        peers = next(each.peers for each in topology.etcd if each.name == name)
        others = [each.client for each in topology.etcd if each.name != name]
        # etcd is also unavailable for this for 5 s after the previous change.
        with patience.patiently(self.timeout_s):
            patience.repeat(lambda: change(EtcdAdmin(others, topology.credentials()), peers))

    def _start(self, name: str) -> None:
        """Start a process, and wait until it is ready."""
        cluster = self.cluster
        # A coordinator's last report outlives it, and says nothing about the new process.
        earlier = []
        if any(each.name == name for each in cluster.topology.coordinators):
            earlier = [report for report in fresh(cluster.view()) if report.source == name]
        cluster.start([name], wait_s=self.timeout_s)

        def obstacle() -> str:
            """Return why the started process is not ready yet; empty once it is."""
            status = cluster.view()
            stale = any(report in earlier for report in fresh(status))
            return "" if name in safety.ready(status) and not stale else f"{name} is not ready"

        if name in cluster.topology.programs:  # a service reports no health
            self._await(obstacle, needed=name)

    def _await(self, obstacle: Callable[[], str], needed: str = "") -> None:
        """Poll until `obstacle()` returns an empty string, reporting each reason for waiting.

        Fails if the process `needed` exits.
        """
        why = reported = ""

        def is_clear() -> bool:
            """Check once whether the wait is over; if not, remember the reason for printing."""
            nonlocal why
            why = obstacle()
            return not why

        def check_and_report() -> str:
            """Print why the step is still waiting; return an error message if its process died."""
            nonlocal reported
            if needed and needed not in self.cluster.running():
                return f"{needed} exited: see `kessai logs {needed}`"
            if why != reported:
                self.report(f"waiting: {why}")
                reported = why
            return ""

        wait_for_process(
            is_clear,
            describe_exit=check_and_report,
            timeout_message=lambda: f"timed out after {self.timeout_s:g} s: {why}",
            timeout_s=self.timeout_s,
            poll_interval_s=_POLL_INTERVAL_S,
            exit_check_interval_s=_EXIT_CHECK_INTERVAL_S,
            clock=self.cluster,
        )
