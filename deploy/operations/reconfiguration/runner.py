"""Plans a membership change, and runs it with its progress recorded in etcd."""

from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from coordinator.keyvalue import Delete, Get, KeyValue, Put, Unchanged
from coordinator.records import Keys
from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError, etcd_client, etcd_health, patience
from deploy.clusters.cluster_status import ClusterStatus, with_etcd
from deploy.operations.cutover import Cutover
from deploy.operations.reconfiguration import safety
from deploy.operations.reconfiguration.plan import (
    Action,
    Difference,
    Plan,
    Step,
    make_steps,
    with_copies_min,
)
from deploy.operations.rolling_restart import by_restart_order
from deploy.operations.unapplied_edits import running_copies_min
from deploy.tls.certificates import has_ca_key
from deploy.tls.checks import require_usable
from deploy.topology import Topology


def make_plan(
    status: ClusterStatus,
    new: Topology,
    by: str,
    *,
    allow_downtime: bool = False,
    abandoned: Plan | None = None,
) -> Plan:
    """Plan the reconfiguration steps from the running topology to `new`.

    Raises `ClusterError` if they are unsafe.

    `abandoned` is an unfinished plan that the new one supersedes.
    """
    old, ready = status.topology, safety.ready(status)
    ready |= {service.name for host in old.hosts for service in host.services}
    earlier = abandoned.steps if abandoned else ()
    change = Difference(old, new, {step.name for step in earlier} - ready)
    _refuse(safety.unsupported(change))
    copies_min = running_copies_min(status)
    if abandoned is None:
        outdated = safety.mismatches(status, new)
        _refuse(f"--topology is not the running one: {why}" for why in outdated)
        if old == new and copies_min == new.copies_min:
            return Plan(old, new, (), by)
    _refuse(map(etcd_health.describe_alarm, status.etcd_alarms.values()))
    nodes = old.terminal_endpoints
    restart_all = any(step.action is Action.RESTART and step.name in nodes for step in earlier)
    if change.affects_processes or restart_all:
        _refuse(
            f"{name} is not healthy: repair it first, or replace it in the same change"
            for name in change.kept
            if name not in ready
        )
    steps: tuple[Step, ...] = ()
    if old != new or abandoned or new.hosts:  # a file for hosts may have been edited in place
        order = by_restart_order(status, nodes, status.leader)
        steps = tuple(make_steps(change, ready, order, restart_all=restart_all))
    steps = with_copies_min(steps, change, copies_min)
    _refuse(safety.hazards(steps, status, allow_downtime=allow_downtime))
    return Plan(old, new, steps, by)


def _refuse(reasons: Iterable[str]) -> None:
    """Raise `ClusterError("refused: ...")` with the first reason; do nothing if there is none."""
    for reason in reasons:
        raise ClusterError(f"refused: {reason}")


class Reconfiguration:
    """The record of a cluster's unfinished change. Methods also raise `EtcdRequestError`.

    Every write is a compare-and-swap, so of two concurrent commands one stops after its step.
    """

    def __init__(self, topology: Topology) -> None:
        """Reads any unfinished plan from etcd. Raises `ClusterError` if it is unreadable."""
        self._keys = Keys(topology.cluster)
        self._topology = topology
        found = self._read_etcd_key(self._keys.reconfiguration)
        self._revision = found.mod_revision if found else 0
        try:
            self.unfinished = msgspec.json.decode(found.value, type=Plan) if found else None
        except msgspec.MsgspecError as problem:
            raise ClusterError(f"cannot read {self._keys.reconfiguration}: {problem}") from problem
        if self.unfinished:
            self.unfinished = _with_local_paths(self.unfinished, topology)

    def check(self, plan: Plan) -> None:
        """Raise if a topology change cannot start now, such as during a migration or failure test.

        It also checks the old topology's etcd members and the new topology's certificates.
        Raises `ClusterError` or `CertificateError`.
        """
        if found := self._read_etcd_key(self._keys.cutover):
            cutover = msgspec.json.decode(found.value, type=Cutover)
            if cutover.is_in_progress:
                _refuse(["a cutover is in progress: see `kessai cutover status`"])
        if self._read_etcd_key(self._keys.drill):
            _refuse(["a drill is running: wait for it, or run `kessai drill stop`"])
        if self.unfinished is None:
            members = patience.repeat(etcd_client.admin(plan.old).members) if plan.old.etcd else {}
            _refuse(
                f"--topology is not the running one: etcd has no member at {each.peers}"
                for each in plan.old.etcd
                if each.peers not in members
            )
        if plan.new.secured and not has_ca_key(Path(plan.new.tls)):
            require_usable(Path(plan.new.tls), plan.new)

    def run(
        self, plan: Plan, run_step: Callable[[Step], None], report: Callable[[str], None]
    ) -> None:
        """Run the remaining reconfiguration steps, then delete the progress record from etcd."""
        for number, step in enumerate(plan.steps[plan.done :], plan.done + 1):
            self._write(Put(self._keys.reconfiguration, dump(plan)))
            report(f"[{number}/{len(plan.steps)}] {step}")
            run_step(step)
            plan = replace(plan, done=number)
        self._write(Delete(self._keys.reconfiguration))

    def _read_etcd_key(self, key: str) -> KeyValue | None:
        """Fetch one key from etcd; None if it does not exist."""
        return with_etcd(self._topology, lambda etcd: etcd.transact((), [Get(key)])).found.get(key)

    def _write(self, write: Put | Delete) -> None:
        """Compare-and-swap the progress record in etcd. Fails if another command took over."""
        guard = Unchanged(write.key, self._revision)
        outcome = with_etcd(self._topology, lambda etcd: etcd.transact([guard], [write]))
        if not outcome.succeeded:
            raise ClusterError("another command has taken over the change")
        self._revision = outcome.revision


def _with_local_paths(plan: Plan, own: Topology) -> Plan:
    """Return a copy of the saved steps that uses this machine's TLS, SSH and etcd settings.

    Whoever resumes a plan may keep certificates and SSH settings in other places.
    """

    def local(topology: Topology) -> Topology:
        """Copy `topology` with this operator's certificate and SSH configuration paths."""
        files = {each.name: each.files() for each in own.acquirers}
        return replace(
            topology,
            tls=own.tls,
            ssh_config=own.ssh_config,
            external_etcd=own.external_etcd,
            acquirers=tuple(replace(a, **files.get(a.name, {})) for a in topology.acquirers),
        )

    steps = (replace(s, topology=local(s.topology)) if s.topology else s for s in plan.steps)
    return replace(plan, old=local(plan.old), new=local(plan.new), steps=tuple(steps))
