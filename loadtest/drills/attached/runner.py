"""Runs or stops a drill on the user's hosts. The cluster is never started, stopped or cleared."""

import os
from contextlib import suppress
from typing import Final

import msgspec

from coordinator.keyvalue import EtcdRequestError
from coordinator.tls.names import CertificateError
from deploy.clusters import ClusterError, patience
from deploy.hosts.cluster import SshCluster
from loadtest.drills.attached.lock import DrillLock
from loadtest.drills.attached.preflight import require_ready
from loadtest.drills.cluster_runner import KessaiDrillRunner
from loadtest.drills.control.guard import AbortGuard, SafetyLimits
from loadtest.drills.definition.drill import Drill
from loadtest.drills.runner import DrillResult, RunOptions
from loadtest.drills.verdict import record
from loadtest.evidence.events import Stopped
from loadtest.load.plan import new_tag
from loadtest.runs import collect
from loadtest.runs.progress import CurrentStep, ProgressReporter

_LEASE_MARGIN_S: Final = 120.0  # for the checks before the first step
_ETCD_RETURNS_WITHIN_S: Final = 30.0


class AttachedDrillRunner(KessaiDrillRunner):
    """Holds the cluster's drill lock for `operator`, and uses terminals that no other run has."""

    _allow_data_loss = False
    _guard: AbortGuard

    def __init__(
        self,
        drill: Drill,
        cluster: SshCluster,
        run_options: RunOptions,
        reporter: ProgressReporter,
        limits: SafetyLimits,
        operator: str,
    ) -> None:
        super().__init__(drill, cluster, run_options, reporter)
        cluster.repair_after_s = limits.repair_after_s
        self._hosts = cluster
        self._tag = new_tag()
        self._owner = f"{drill.name} by {operator} (pid {os.getpid()})"
        self._lock = DrillLock(cluster.topology)
        allowed_s = (drill.thresholds.longest_gap_ms or 0.0) / 1000
        self._guard = AbortGuard(cluster, self._log, limits, self._lock.is_lost, allowed_s)
        self._log_offsets: dict[str, int] = {}
        self._unrepaired = False

    def run(self) -> DrillResult:
        """Run the drill on the running cluster while holding the drill lock.

        Raises `ClusterError` before any fault if the cluster is not ready for a drill.
        """
        self._hosts.require_drills_allowed()
        ttl_s = self._drill.longest_s + self._hosts.repair_after_s + _LEASE_MARGIN_S
        try:
            self._lock.acquire(self._owner, ttl_s)
            require_ready(self._drill, self._hosts)
            return super().run()
        finally:
            self._unlock()

    def _set_up(self) -> None:
        """Note the hosts' clock offsets, log file sizes and the ledger's position at the start."""
        hosts = self._hosts
        offsets_ms = msgspec.json.encode(hosts.clock_offsets_ms())
        (self.folder / record.CLOCK_OFFSETS).write_bytes(offsets_ms)
        for name in record.logged_processes(hosts.topology):
            self._log_offsets[name] = len(hosts.read_log(name))
        self._start = collect.attach(hosts)
        self._unrepaired = True

    def _begin_step(self, current: CurrentStep) -> None:
        """Check the abort conditions and the drill lock, then report the step."""
        if current.number <= current.of:  # not before the final healing
            self._guard.check(poll_lock=True)
        super()._begin_step(current)

    def _collect_evidence(self) -> None:
        """Repair the hosts, then collect the ledgers."""
        self._repair_hosts()  # now, because collecting a large ledger can outlast the lock
        super()._collect_evidence()

    def _tear_down(self) -> None:
        """Repair the hosts and copy their logs. The cluster keeps running."""
        self._repair_hosts()
        for name, offset in self._log_offsets.items():
            try:
                record.copy_log(self.folder, self._hosts, name, offset)
            except ClusterError as problem:
                self._log.note(f"no log of {name}", str(problem))

    def _repair_hosts(self) -> None:
        """Have every host undo its injected faults, and confirm that none is left."""
        if self._unrepaired:
            try:
                self._hosts.repair()
                self._unrepaired = False
            except ClusterError as problem:
                self._log.add(Stopped(f"a fault may last until --repair-after: {problem}"))

    def _unlock(self) -> None:
        """Release the drill lock, unless a host may still have a fault."""
        if not self._unrepaired:
            with suppress(EtcdRequestError), patience.patiently(_ETCD_RETURNS_WITHIN_S):
                self._lock.release()
                return
        self._reporter.log("the drill lock stays until it expires, or `kessai drill stop`")


def stop_drill(cluster: SshCluster) -> tuple[str | None, dict[str, list[str]]]:
    """Delete the drill lock and undo all injected faults; return (lock owner, faults by host).

    The repair does not depend on etcd, which may be the drill's target. Raises `ClusterError`.
    """
    lock = DrillLock(cluster.topology)
    patience.begin_change()
    with suppress(CertificateError, EtcdRequestError), patience.patiently(0):
        lock.force_release()  # first, so that the drill injects no further fault
    try:
        repaired = cluster.repair()
    finally:
        try:
            with patience.patiently(_ETCD_RETURNS_WITHIN_S):
                owner = lock.force_release()
        except (CertificateError, EtcdRequestError) as problem:
            raise ClusterError(f"a drill may still hold the lock: {problem}") from problem
    return owner, repaired
