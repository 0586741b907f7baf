"""Site switchover without data loss, with or without a leader.

With a leader it is planned (H2): the leader drains, so no request fails. Without one the guarded
transaction is sent to etcd directly (E5), and the standby's replicas take over.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from coordinator import site_switch
from coordinator.configuration import SwitchRefused, plan_switchover
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.clocks import new_event_stamp
from deploy.clusters import ClusterNotReady, cluster_status, patience
from deploy.clusters.cluster_status import record_event, with_etcd
from deploy.clusters.node_client import Control, ControlError, NodeStatus, leader_of
from deploy.operations.leader_requests import Attempts, await_leader, was_busy
from deploy.topology import Topology

WAIT_S: Final = 20.0
"""Timeout for a leader to start serving in the new site."""

_POLL_INTERVAL_S: Final = 0.05
LEADER_GRACE_S: Final = 2.0
"""After so long without a leader the switch goes to etcd directly: a handover is shorter."""

_ABORT_GRACE_S: Final = 0.5  # by then a switch that was begun shows in the leader's status


class SwitchTimedOut(SwitchRefused):
    """A switchover began, but did not finish in time. It may still take effect."""


class _NotSwitchedYet(SwitchTimedOut):
    """The leader was busy, or has given up its attempt. Another attempt may succeed."""


@dataclass(frozen=True, slots=True)
class SwitchoverResult:
    """A completed switchover. `direct`: it was written to etcd because there was no leader."""

    from_site: str
    to_site: str
    leader: str
    epoch: int
    took_ms: int
    direct: bool


def switch(
    topology: Topology,
    to: str,
    *,
    by: str,
    report: Callable[[str], None] = lambda line: None,
    wait_s: float = WAIT_S,
    on_switched: Callable[[], None] = lambda: None,
) -> SwitchoverResult:
    """Switch over to site `to` without data loss, and wait until a leader serves there.

    `on_switched` is called once that site is known to be active, even if none serves in time.
    Raises `SwitchRefused` with the reason, or `EtcdRequestError`.
    """
    check_site(topology, to)
    began = time.monotonic()
    from_site = next(site.name for site in topology.sites if site.name != to)
    leader = _leader(topology)
    after, is_direct = None, False
    if leader is None:
        is_direct = _switch_directly_in_etcd(topology, to, by, report)
    else:
        with suppress(EtcdRequestError):  # the event is best effort
            why = f"asked {leader.node} to switch to site {to}"
            about = leader.epoch, leader.commit_index
            record_event(topology, by, leader.site, "switch-asked", why, *about)
        after = _switch_through_leader(topology, leader, to, report, wait_s)
    on_switched()
    after = after or await_leader_in(topology, to, wait_s, None)
    took_ms = _elapsed_ms(began)
    return SwitchoverResult(from_site, to, after.node, after.epoch, took_ms, direct=is_direct)


def _switch_through_leader(
    topology: Topology, leader: NodeStatus, to: str, report: Callable[[str], None], wait_s: float
) -> NodeStatus | None:
    """Ask until site `to` is active. Return its leader, or None if only etcd shows it so far."""
    attempts = Attempts()
    is_in_doubt = False
    while True:
        try:
            _ask_leader(topology, leader, to, report)
            is_in_doubt = True
            return await_leader_in(topology, to, wait_s, leader)
        except SwitchRefused as problem:
            if not (is_in_doubt or isinstance(problem, _NotSwitchedYet)):
                raise
            may_succeed = isinstance(problem, _NotSwitchedYet)
            is_repeated = may_succeed and attempts.wait_for_next(problem.reason)
            # This also waits for etcd, without which another attempt would only hold up payments.
            if _is_active(topology, to):
                return None
            if not is_repeated:
                raise SwitchTimedOut(problem.reason) from problem
        leader = _leader(topology) or leader


def _ask_leader(
    topology: Topology, leader: NodeStatus, to: str, report: Callable[[str], None]
) -> None:
    """Request the switchover once. Raises `SwitchRefused` if it has certainly not begun."""
    patience.begin_change()
    try:
        with Control(topology.control_endpoints[leader.node]) as control:
            begun = control.switch_site(to)
    except ControlError as problem:
        # It may have begun; what becomes of it shows in who leads where.
        report(f"{leader.node} did not confirm the switchover: {problem}")
        return
    if not begun.started:
        error = _NotSwitchedYet if was_busy(topology, leader) else SwitchRefused
        raise error(f"{leader.node} rejected the switchover: {begun.reason}")
    report(f"{leader.node} is draining; site {to} will take over")


def _is_active(topology: Topology, site: str) -> bool:
    """Whether etcd records `site` as the active one. Raises `EtcdRequestError`."""
    configuration = cluster_status.read(topology).configuration
    return configuration is not None and configuration.active_site == site


def preview(status: cluster_status.ClusterStatus, to: str) -> str:
    """Describes a switchover without making it. Raises `SwitchRefused` if it is not possible."""
    if status.records is None or status.records.configuration is None:
        raise SwitchRefused(f"cannot read the configuration from etcd: {status.etcd_problem}")
    replicas = sorted(
        each.node for each in plan_switchover(status.records.configuration, to).active_set
    )
    how = f"{status.leader.node} drains first" if status.leader else "there is no leader to drain"
    return f"site {status.active_site} -> site {to} (in sync: {', '.join(replicas)}); {how}"


def check_site(topology: Topology, to: str) -> None:
    """Raises `SwitchRefused` if the switchover target is unknown or is the only site."""
    names = [site.name for site in topology.sites]
    if to not in names:
        raise SwitchRefused(f"no site {to!r} here; expected one of {', '.join(names)}")
    if len(names) == 1:
        raise SwitchRefused(f"{to} is the only site: there is none to switch to")


def await_active_site(topology: Topology, site: str) -> None:
    """Wait until a leader serves in `site`, which is already active. Raises `ClusterNotReady`."""
    leader = await_leader(topology, WAIT_S)
    if leader is None or leader.active_site != site:
        raise ClusterNotReady(
            f"site {site} was already active, but no node serves there: see `kessai status`"
        )


def await_leader_in(
    topology: Topology, site: str, wait_s: float, before: NodeStatus | None
) -> NodeStatus:
    """Wait until `site` is the active site and has a serving leader.

    Raises `SwitchTimedOut` if nobody serves in time. If the leader `before` was asked to switch
    over, it also does so as soon as the other site serves again.
    """
    began = time.monotonic()
    while True:
        now = leader_of(_statuses(topology))
        waited_s = time.monotonic() - began
        if now is not None and now.site == site and now.active_site == site:
            return now
        if before and now and not now.manoeuvre and waited_s > _ABORT_GRACE_S:
            raise _NotSwitchedYet(
                f"the switchover has not finished, and {now.node} leads in site {now.active_site}: "
                f"{now.reason or 'it took too long'}"
            )
        if waited_s > wait_s:
            where = f"{now.node} still leads in site {now.site}" if now else "there is no leader"
            raise SwitchTimedOut(
                f"the switch to site {site} has begun, but after {wait_s:.0f} s no node serves "
                f"there; {where}: see `kessai status` and `kessai events`"
            )
        time.sleep(_POLL_INTERVAL_S)


def _switch_directly_in_etcd(
    topology: Topology, to: str, by: str, report: Callable[[str], None]
) -> bool:
    """Write a site switchover directly to etcd. Return False if someone else has made it."""
    report("no leader is reachable: writing the switchover to etcd directly")
    why = f"{by} asked for it, and no leader answered"
    try:
        made = with_etcd(
            topology,
            lambda etcd: site_switch.switch_active_site(
                etcd, topology.cluster, to, by=by, why=why, stamp=new_event_stamp()
            ),
        )
    except SwitchRefused as problem:
        if _is_active(topology, to):  # by an earlier command, or by a coordinator
            report(f"site {to} is already active; waiting for its leader")
            return False
        raise SwitchRefused(
            f"{problem.reason} (no leader is reachable; as a last resort, --allow-data-loss "
            f"shows what would be lost)"
        ) from problem
    report(f"site {to} is active since revision {made.revision}; waiting for its leader")
    return True


def _leader(topology: Topology) -> NodeStatus | None:
    """Returns the cluster's leader. Retries briefly, because there is none during a handover."""
    return await_leader(topology, LEADER_GRACE_S)


def _statuses(topology: Topology) -> dict[str, NodeStatus | None]:
    """Each node's status; None for an unreachable node."""
    return cluster_status.poll_nodes(topology.control_endpoints, 1.0)


def _elapsed_ms(began: float) -> int:
    """Return the milliseconds since the monotonic time `began`."""
    return int((time.monotonic() - began) * 1000)
