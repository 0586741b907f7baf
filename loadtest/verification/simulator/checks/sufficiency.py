"""Which sets of healthy processes must be enough to serve payments (L1, L3 in docs/protocol.md).

This is a reading of those rules alone. It imports nothing from the code that it judges, not even
the quorum arithmetic.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass
from itertools import combinations
from typing import Final

COORDINATORS_NEEDED: Final = 2


@dataclass(frozen=True, slots=True)
class SiteState:
    """One site's nodes with a usable disk, and its in-sync set in etcd.

    `members` are the nodes whose current disk is in that set. `set_size` also counts lost disks.
    """

    nodes: frozenset[str]
    members: frozenset[str]
    set_size: int

    def can_elect(self, healthy: Set[str]) -> bool:
        """Whether at least half of the in-sync set is healthy."""
        return 0 < self.set_size <= 2 * len(self.members & self.nodes & healthy)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """What L1 depends on. `coordinators` is empty unless site failover is automatic."""

    sites: Mapping[str, SiteState]
    active_site: str
    copies_min: int
    coordinators: frozenset[str] = frozenset()

    @property
    def members(self) -> frozenset[str]:
        """The nodes whose current disk is in an in-sync set."""
        return frozenset().union(*(site.members for site in self.sites.values()))

    @property
    def outside_active_site(self) -> frozenset[str]:
        """The coordinators, and the nodes of the standby site."""
        standby = (site.nodes for name, site in self.sites.items() if name != self.active_site)
        return self.coordinators.union(*standby)


def _majority(count: int) -> int:
    """Return the size of a majority of `count`, or 0 of none."""
    return count // 2 + 1 if count else 0


def needs_site_failover(cluster: ClusterState, healthy: Set[str]) -> bool:
    """Whether the healthy processes cannot elect a leader in the active site."""
    return not cluster.sites[cluster.active_site].can_elect(healthy)


def can_replace_leader(cluster: ClusterState, site: str) -> bool:
    """Whether a site's in-sync set is large enough to take over if only the leader fails."""
    size = cluster.sites[site].set_size
    return size > 1 if site == cluster.active_site else _majority(size) >= cluster.copies_min


def is_sufficient(cluster: ClusterState, healthy: Set[str]) -> bool:
    """Whether these nodes and coordinators must serve, given a healthy majority of etcd."""
    copies = sum(_majority(len(site.nodes & healthy)) for site in cluster.sites.values())
    if copies < cluster.copies_min:
        return False
    if not needs_site_failover(cluster, healthy):
        return True
    return len(cluster.coordinators & healthy) >= COORDINATORS_NEEDED and any(
        site.can_elect(healthy) and _majority(site.set_size) >= cluster.copies_min
        for site in cluster.sites.values()
    )


def can_replace_site(cluster: ClusterState, healthy: Set[str]) -> bool:
    """Whether a majority of the standby site is healthy, and sufficient without the active one."""
    outside = cluster.outside_active_site & healthy
    return is_sufficient(cluster, outside) and any(
        2 * len(site.nodes & outside) > len(site.nodes) for site in cluster.sites.values()
    )


def needs_slow_member(
    cluster: ClusterState, healthy: Set[str], slow: Set[str], leader: str
) -> bool:
    """Whether commits wait for one of the `slow` nodes even after a handover (H3, L3)."""
    if leader in slow and cluster.sites[cluster.active_site].members.isdisjoint(healthy):
        return True
    return any(
        site.members & slow and len(site.members - slow) < _majority(site.set_size)
        for site in cluster.sites.values()
    )


def can_spare(cluster: ClusterState, leader: str) -> bool:
    """Whether the other members could succeed a slow leader, and then commit without it (H3)."""
    others = cluster.members - {leader}
    return (
        leader in cluster.members
        and is_sufficient(cluster, others)
        and not needs_slow_member(cluster, others, {leader}, leader)
    )


def minimal_sets(cluster: ClusterState) -> list[frozenset[str]]:
    """List the sufficient sets that need every one of their processes, in a fixed order."""
    processes = sorted(cluster.coordinators.union(*(site.nodes for site in cluster.sites.values())))
    found: list[frozenset[str]] = []
    for size in range(1, len(processes) + 1):
        for chosen in map(frozenset, combinations(processes, size)):
            if not any(smaller <= chosen for smaller in found) and is_sufficient(cluster, chosen):
                found.append(chosen)
    return found
