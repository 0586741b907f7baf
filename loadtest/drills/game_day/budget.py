"""The failure budget: which faults a topology should tolerate at the same time.

All faults of a round count as simultaneous, and a slow or partly connected process counts as lost.
One round may lose:

- nodes: at most half of each site, and only while `copies_min` copies can be stored.
- etcd members: a minority, including the member of a lost site. An external etcd is never a target.
- coordinators: any, as long as those of two locations remain.
- network switches: one of a site's two.
- a site, or a link to it: one, if both sites are synchronous and offer all services, and etcd keeps
  its quorum without either.
- the active site: on the embedded engine, only with automatic failover. If a coordinator shares a
  host with a node, never together with a standby node.

A lossy switch also counts as the loss of its site's etcd members. If etcd has no majority without
them, that switch is the round's only fault.

On the PostgreSQL engine, the loss of a site never overlaps with the loss of a node, which could be
the only remote synchronous standby.
"""

import enum
from collections.abc import Sequence
from typing import Final

from coordinator.monitor.settings import Mode
from deploy.local.postgres.patroni import synchronous_count
from deploy.topology import Site, Topology

_AGREEING_COORDINATORS: Final = 2


class Loss(enum.Enum):
    """What a fault may take away. A part that is only slow or partly cut off counts as lost."""

    LEADER = enum.auto()
    FOLLOWER = enum.auto()
    STANDBY_NODE = enum.auto()
    ETCD_MEMBER = enum.auto()
    COORDINATOR = enum.auto()
    ACTIVE_SWITCH = enum.auto()
    STANDBY_SWITCH = enum.auto()
    ACTIVE_LOSSY_SWITCH = enum.auto()
    STANDBY_LOSSY_SWITCH = enum.auto()
    ACTIVE_SITE = enum.auto()
    STANDBY_SITE = enum.auto()


_ACTIVE_SWITCHES: Final = frozenset({Loss.ACTIVE_SWITCH, Loss.ACTIVE_LOSSY_SWITCH})
_STANDBY_SWITCHES: Final = frozenset({Loss.STANDBY_SWITCH, Loss.STANDBY_LOSSY_SWITCH})
_IN_ACTIVE_SITE: Final = _ACTIVE_SWITCHES | {Loss.LEADER, Loss.FOLLOWER}
_IN_STANDBY_SITE: Final = _STANDBY_SWITCHES | {Loss.STANDBY_NODE}


def is_tolerated(losses: Sequence[Loss], topology: Topology) -> bool:
    """Whether the cluster should keep serving unaided after these component failures, in order.

    The answer holds whichever site is active, unless a site replicates asynchronously.
    """
    sites = topology.sites
    if not has_synchronous_standby(topology):
        sites = (topology.site(topology.active_site),)
    return _has_stable_roles(losses, topology) and all(
        _is_tolerated_with(active, losses, topology) for active in sites
    )


def has_synchronous_standby(topology: Topology) -> bool:
    """Whether there are two sites, and either can replace the other without losing anything."""
    sites = topology.sites
    is_own_database = topology.postgres is not None and topology.patroni is None
    is_limited = any(site.batch_every_ms or site.services for site in sites)
    return len(sites) == 2 and not is_limited and not is_own_database


def _has_stable_roles(losses: Sequence[Loss], topology: Topology) -> bool:
    """Whether no failure names a role, such as leader, that an earlier one could have moved.

    After a site failover, for example, "standby-node" would be a node of the lost site.
    """
    by_site = _IN_ACTIVE_SITE | _IN_STANDBY_SITE | {Loss.ACTIVE_SITE, Loss.STANDBY_SITE}
    for position, loss in enumerate(losses):
        later = set(losses[position + 1 :])
        # Patroni may promote a standby in either site.
        moves_site = loss is Loss.ACTIVE_SITE or (loss is Loss.LEADER and topology.postgres)
        if moves_site and later & by_site:
            return False
        if loss in (Loss.LEADER, Loss.FOLLOWER) and Loss.LEADER in later:
            return False
    return True


def _is_tolerated_with(active: Site, losses: Sequence[Loss], topology: Topology) -> bool:
    """Whether the cluster survives these component failures if `active` is the active site."""
    standby = next((site for site in topology.sites if site is not active), None)
    if standby is None and set(losses) & {*_IN_STANDBY_SITE, Loss.STANDBY_SITE}:
        return False
    lost_sites = [active] * losses.count(Loss.ACTIVE_SITE)
    nodes_lost = {active: losses.count(Loss.LEADER) + losses.count(Loss.FOLLOWER)}
    switches_lost = {active: sum(each in _ACTIVE_SWITCHES for each in losses)}
    lossy_sites = [active] * losses.count(Loss.ACTIVE_LOSSY_SWITCH)
    if standby is not None:
        lost_sites += [standby] * losses.count(Loss.STANDBY_SITE)
        nodes_lost[standby] = losses.count(Loss.STANDBY_NODE)
        switches_lost[standby] = sum(each in _STANDBY_SWITCHES for each in losses)
        lossy_sites += [standby] * losses.count(Loss.STANDBY_LOSSY_SWITCH)
    if len(lost_sites) > 1 or (lost_sites and not has_synchronous_standby(topology)):
        return False
    lost = lost_sites[0] if lost_sites else None
    if lost is not None and (nodes_lost.pop(lost) or switches_lost[lost]):
        return False  # a fault within a lost site could not be observed
    # etcd members stay on a lossy switch, so those of its site count as lost. Alone, such a switch
    # needs no etcd: the leader and its replicas use the other one, and payments continue.
    needs_etcd = len(losses) > 1 or not lossy_sites
    keeps_etcd = _keeps_etcd_quorum(
        losses.count(Loss.ETCD_MEMBER), {site.name for site in lost_sites + lossy_sites}, topology
    )
    return (
        all(count < site.switches for site, count in switches_lost.items())
        and _keeps_copies(nodes_lost, active, topology, is_site_lost=lost is not None)
        and (keeps_etcd or not needs_etcd)
        and _keeps_coordinators(losses, lost, topology)
    )


def _keeps_copies(
    nodes_lost: dict[Site, int], active: Site, topology: Topology, *, is_site_lost: bool
) -> bool:
    """Whether enough nodes survive to elect a leader and keep `copies_min` copies of a payment.

    `nodes_lost` has the number of faulty nodes in each site that is not lost.
    """
    if any(count > len(site.nodes) // 2 for site, count in nodes_lost.items()):
        return False
    left = [
        len(site.nodes) - count
        for site, count in nodes_lost.items()
        if site is active or not site.batch_every_ms
    ]
    if topology.postgres is None:
        return sum(count // 2 + 1 for count in left) >= topology.copies_min
    # Only a synchronous standby is promoted, and the remote site may have just one.
    spare = 0 if is_site_lost else synchronous_count(topology)
    return sum(nodes_lost.values()) <= spare and sum(left) >= topology.copies_min


def _keeps_etcd_quorum(members_lost: int, sites_lost: set[str], topology: Topology) -> bool:
    """Whether etcd keeps a majority without `members_lost` members and those of `sites_lost`."""
    if not topology.etcd:  # the failure domains of an external etcd are unknown
        return not members_lost and not sites_lost
    left = [each for each in topology.etcd if each.place not in sites_lost]
    return len(left) - members_lost > len(topology.etcd) // 2


def _keeps_coordinators(losses: Sequence[Loss], lost: Site | None, topology: Topology) -> bool:
    """Whether enough failover coordinators survive these failures to vote for a site failover.

    Always true if no coordinator is lost and no vote is needed.
    """
    count = losses.count(Loss.COORDINATOR)
    needs_failover = Loss.ACTIVE_SITE in losses and topology.postgres is None
    if needs_failover and topology.switching.mode is not Mode.AUTOMATIC:
        return False
    if needs_failover and _has_coordinator_beside_node(topology):
        count += losses.count(Loss.STANDBY_NODE)  # a packet filter cannot tell the two apart
    places = {each.place for each in topology.coordinators if not lost or each.place != lost.name}
    return not (count or needs_failover) or len(places) - count >= _AGREEING_COORDINATORS


def _has_coordinator_beside_node(topology: Topology) -> bool:
    """Whether any host runs both a node and a coordinator."""
    nodes = {each.name for each in topology.nodes}
    coordinators = {each.name for each in topology.coordinators}
    programs = [set(host.programs) for host in topology.hosts]
    return any(each & nodes and each & coordinators for each in programs)
