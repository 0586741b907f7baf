"""Mutants that stop a sufficient set of processes from serving in time (L1, L2)."""

from collections.abc import Iterable, Set

from coordinator.configuration import Configuration, ReplicaId, switch_refusal
from loadtest.verification.mutants.mutant import mutant
from node.embedded import link_failover
from node.replication import membership, slow_nodes
from node.replication.progress import Progress
from node.replication.state import State


@mutant("S6", "_plan_exchange", membership)
def evicts_or_admits(
    state: State,
    seen: membership.MembershipView,
    peers: Iterable[Progress],
    silent: Set[ReplicaId],
    now: float,
) -> Configuration | None:
    """Mutant: a change evicts or admits, never both, even if neither is possible alone."""
    return None


@mutant("S7", "_allows_failover", slow_nodes)
def last_follower_evicted(configuration: Configuration, site: str) -> bool:
    """Mutant: the last follower is evicted as slow whenever the standby site is in sync."""
    if site == configuration.active_site and len(configuration.active_set) > 1:
        return True
    standby = configuration.standby_site
    return standby is not None and not switch_refusal(configuration, standby)


@mutant("H3", "choose_successor", slow_nodes.SlowNodes)
def slow_leader_stays(
    self: slow_nodes.SlowNodes, configuration: Configuration, peers: Iterable[Progress], now: float
) -> Progress | None:
    """Mutant: a slow leader never hands over."""
    return None


@mutant("H4", "may_leave_site", link_failover)
def slow_site_stays(*links_and_peers: object) -> bool:
    """Mutant: a site with slow storage never fails over."""
    return False
