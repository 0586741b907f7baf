"""Finds the processes that the targets of `kessai stop` and `kessai restart` stand for."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from deploy.clusters import ClusterError, roles
from deploy.clusters.interface import SITE, SWITCH, Cluster
from deploy.clusters.live import process_names, resolve_names
from deploy.clusters.node_client import leader_of
from deploy.clusters.roles import NoTarget, RoleSnapshot, UnknownTarget
from deploy.topology import Topology

_ELECTION_WAIT_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.25


def resolve_targets(
    cluster: Cluster, targets: Sequence[str], *, prefers_broken: bool = False
) -> tuple[str, ...]:
    """Return the processes and sites, such as "a1" and "site:b", that the targets name now.

    A role such as "follower" picks a working process, unless the caller `prefers_broken`.
    Raises `ClusterError`.
    """
    topology = cluster.topology
    for target in targets:
        _check_target(topology, target)
    with suppress(NoTarget):  # names must work even if nothing answers
        if all(_is_name(topology, target) for target in targets):
            return _find(targets, RoleSnapshot(topology))
    until_ms = cluster.now_ms() + _ELECTION_WAIT_S * 1000
    while True:
        try:
            return _find(targets, _read_roles(cluster, targets, prefers_broken))
        except NoTarget as problem:
            if cluster.now_ms() >= until_ms:
                raise ClusterError(f"{problem}: see `kessai status`, and give a name") from problem
        cluster.sleep(_POLL_INTERVAL_S)


def list_processes(topology: Topology, names: Sequence[str], *, to_stop: bool = False) -> list[str]:
    """Replace each site with its processes.

    If there is a site, etcd starts first and stops last, because the others need it. Otherwise the
    user's order is kept.
    """
    processes = resolve_names(topology, names)
    if any(name.startswith(SITE) for name in names):
        processes.sort(key=process_names(topology).index, reverse=to_stop)
    return processes


def _is_name(topology: Topology, target: str) -> bool:
    names = (*process_names(topology), *topology.places(), "everything", "all-etcd")
    return target.removeprefix(SITE) in names


def _find(targets: Sequence[str], snapshot: RoleSnapshot) -> tuple[str, ...]:
    """Resolve the targets. Those of drills do not include the services on hosts."""
    processes = process_names(snapshot.topology)
    if all(target in processes for target in targets):
        return tuple(targets)
    services = [n for n in targets if n in processes and n not in snapshot.topology.programs]
    return (*roles.find([name for name in targets if name not in services], snapshot), *services)


def _check_target(topology: Topology, target: str) -> None:
    """Raise `ClusterError` unless the target would consist of processes in a healthy cluster."""
    try:
        name = _find([target], RoleSnapshot.healthy(topology, topology.active_site))[0]
    except UnknownTarget as problem:
        raise ClusterError(problem.suggest(topology, partial(_is_valid, topology))) from problem
    except NoTarget as problem:
        raise ClusterError(str(problem)) from problem
    if name in process_names(topology) or name.startswith(SITE):
        return
    drill = "intersite-cut" if name == roles.BETWEEN_SITES else "terminals-cut"
    if name.startswith(SWITCH):
        drill = "switch-down"
    raise ClusterError(
        f"{target} is part of the network, which only a drill can break: `kessai drill run {drill}`"
    )


def _is_valid(topology: Topology, target: str) -> bool:
    with suppress(ClusterError):
        _check_target(topology, target)
        return True
    return False


def _read_roles(cluster: Cluster, targets: Sequence[str], prefers_broken: bool) -> RoleSnapshot:
    leader = leader_of(cluster.statuses())
    working = [name for name in cluster.running() if not cluster.is_paused(name)]
    broken = frozenset(cluster.topology.programs).difference(working)
    needs_etcd = any(target.startswith("etcd-") for target in targets)
    snapshot = RoleSnapshot(
        cluster.topology,
        leader=leader.node if leader else "",
        active=leader.site if leader else cluster.view().active_site,
        etcd_leader=cluster.etcd_leader() if needs_etcd else "",
    )
    if prefers_broken:
        return replace(snapshot, preferred=broken)
    return replace(snapshot, down=broken)
