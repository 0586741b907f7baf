"""Cancels a takeover by the last site that has replaced etcd, but has decided nothing (rule X7).

The copy of etcd keeps a returning site from serving, because the takeover may still be running.
Only an operator knows that it has been given up, so no process leaves the copy by itself.

A takeover writes its configuration only after the site's replicas have promised an epoch of the
copy. If none has once the copy is stopped, nothing was committed under it, and nothing can be.
The earlier etcd then still describes the only ledger.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import EtcdRequestError
from coordinator.superseded import is_superseded
from deploy.clusters import ClusterError, patience
from deploy.clusters.cluster_status import read
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import leader_of
from deploy.operations import last_site_etcd
from deploy.topology import EtcdMember


def cancel_takeover(cluster: Cluster, work: Path, report: Callable[[str], None]) -> bool:
    """Return the cluster to the earlier etcd. Return False if no takeover is unfinished.

    `work` is the takeover's folder for temporary files. The copy is archived last, so that an
    interrupted call can be repeated. Raises `ClusterError` or `EtcdRequestError`.
    """
    topology, status = cluster.topology, cluster.view()
    status.require_records()
    site = status.unfinished_takeover
    if not site:
        return False
    if not status.can_cancel_takeover:
        raise _too_late(site)
    own = [each for each in topology.etcd if each.place == site]
    checks = status.etcd_checks
    member = max(own, key=lambda each: checks[each.name].ok and not checks[each.name].peers)
    others = [each for each in topology.etcd if each != member]
    earlier = EtcdAdmin([each.client for each in others], topology.credentials())
    advice = f"bring back {', '.join(each.name for each in others)}"

    patience.begin_change()
    cluster.start([each.name for each in others])  # the takeover has stopped those that it reached
    last_site_etcd.await_members(earlier.members, advice)  # until they have a quorum
    # Check while the copy still runs, because it is all that stops the earlier etcd's nodes.
    _check_undecided(cluster, site, patience.repeat(earlier.revision))
    # Said beforehand, because `status` cannot see the takeover while its copy of etcd is stopped.
    report(
        f"stopping {member.name}; if this command is interrupted, run `kessai restart "
        f"{member.name}`, and then this command again"
    )
    _stop_copy(cluster, member)
    _restart_processes(cluster, report)

    last_site_etcd.await_members(partial(earlier.remove_member, member.peers), advice)
    last_site_etcd.database_copy(work, member).unlink(missing_ok=True)
    last_site_etcd.record_left_out(cluster, [member.name])
    if problems := last_site_etcd.rejoin_members(cluster, [member.name], report):
        raise ClusterError(
            f"the takeover is cancelled, but {member.name} needs `kessai site rejoin`: "
            f"{problems[member.name]}"
        )
    last_site_etcd.record_left_out(cluster, ())
    return True


def _stop_copy(cluster: Cluster, member: EtcdMember) -> None:
    """Stop the copy of etcd. Start it again and raise, unless the earlier etcd can replace it."""
    cluster.stop([member.name])
    try:
        records = read(cluster.topology)
        if records.configuration is None:
            raise ClusterError("the earlier etcd has no configuration: finish the takeover")
        # A takeover that still runs may have gone on since the first check.
        _check_undecided(cluster, member.place, records.revision)
    except ClusterError, EtcdRequestError:
        with suppress(ClusterError):
            cluster.start([member.name])
        raise


def _check_undecided(cluster: Cluster, site: str, earlier_revision: int) -> None:
    """Raise `ClusterError` unless every node of `site` shows that it is not bound to the copy."""
    statuses = cluster.statuses()
    for node in cluster.topology.site(site).nodes:
        status = statuses.get(node.name)
        if status is None or status.damaged or status.disk_full:
            raise ClusterError(
                f"{node.name} must show that it has not taken over: start or repair it first"
            )
        if is_superseded(earlier_revision, max(status.epoch, status.configuration_revision)):
            raise _too_late(site)


def _restart_processes(cluster: Cluster, report: Callable[[str], None]) -> None:
    """Restart the nodes and coordinators, which refuse the earlier etcd if they have seen the copy.

    A leader that serves goes last. A process that cannot be reached is only reported.
    """
    topology, leader = cluster.topology, leader_of(cluster.statuses())
    names = [node.name for node in topology.nodes] + [each.name for each in topology.coordinators]
    if leader:
        names.remove(leader.node)
        names.append(leader.node)
    for name in names:
        report(f"restarting {name}")
        try:
            cluster.stop([name])
            cluster.start([name])
        except ClusterError as problem:
            report(f"run `kessai restart {name}` later: {problem}")


def _too_late(site: str) -> ClusterError:
    return ClusterError(
        f"the takeover by site {site} is decided, and cannot be cancelled: finish it with "
        f"`kessai site switch --to {site} --last-site`"
    )
