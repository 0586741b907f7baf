"""The targets of faults and steps, and their kinds.

Nodes: leader, follower (in the active site) and standby-node. The last two prefer a node that the
drill has not targeted yet.

Other processes: etcd-leader, etcd-member (not the leader, if that is known), all-etcd and
coordinator.

Sites, with their nodes, etcd member and coordinator: active-site, standby-site, site:witness,
site:NAME and everything. NAME alone works too, unless a process or a role has that name.

Test acquirers: acquirer (the first without a fault), all-acquirers, or a name from the topology.

Links: between-sites, terminals-link (of the active site) and terminals-link:SITE.

Network switches: switch-1, switch-2 and all-switches in the active site, the same with the prefix
"standby-", and switch:SITE/NUMBER.

The steps `await` and `frozen` take a site's name, or the role that the site had when the drill
began: initial-active-site or initial-standby-site.
"""

import enum
from collections.abc import Callable, Iterable
from typing import Final

from deploy.clusters.interface import SITE, SWITCH
from deploy.clusters.roles import NoTarget, RoleSnapshot, UnknownTarget, find, standby_site
from deploy.topology import Topology

INITIAL_ACTIVE_SITE: Final = "initial-active-site"
INITIAL_STANDBY_SITE: Final = "initial-standby-site"


class TargetKind(enum.StrEnum):
    """The kinds of target that a fault can have. The values are written for error messages."""

    NODE = 'a node (such as "leader")'
    ETCD = 'an etcd member (such as "etcd-leader")'
    COORDINATOR = 'a coordinator ("coordinator")'
    ACQUIRER = 'a test acquirer ("acquirer")'
    SITE = 'a site (such as "standby-site")'
    LINK = 'a link (such as "between-sites")'
    SWITCH = 'a network switch (such as "switch-1")'


PROCESSES: Final = (TargetKind.NODE, TargetKind.ETCD, TargetKind.COORDINATOR, TargetKind.SITE)
"""The kinds of target that consist of processes."""


def resolve_site(site: str, topology: Topology, initially_active: str) -> str:
    """Return the site name for `site`: a name already, or the initial active or standby site.

    Raises `NoTarget`.
    """
    names = [each.name for each in topology.sites]
    if (name := site.removeprefix(SITE)) in names:
        return name
    if site == INITIAL_ACTIVE_SITE:
        return initially_active
    if site == INITIAL_STANDBY_SITE:
        return standby_site(RoleSnapshot(topology, active=initially_active))
    standby = [INITIAL_STANDBY_SITE] if len(names) > 1 else []
    known = ", ".join((*names, INITIAL_ACTIVE_SITE, *standby))
    raise NoTarget(f"unknown site {site!r}; available: {known}")


def missing(
    roles: Iterable[str],
    topology: Topology,
    active: str,
    suits: Callable[[str], bool] = lambda _: True,
) -> str:
    """Return an error message if the topology has nothing for a role such as `follower`, or "".

    `active` names the cluster's active site. The message suggests only a target that `suits`.
    """
    try:
        find(roles, RoleSnapshot.healthy(topology, active))
    except UnknownTarget as problem:
        return problem.suggest(topology, lambda role: bool(kind_of(role, topology)) and suits(role))
    except NoTarget as problem:
        return str(problem)
    return ""


def kind_of(role: str, topology: Topology) -> TargetKind | None:
    """Return a fault target's kind, such as node or etcd; None if the topology lacks it."""
    active = next((s.name for s in topology.sites if not missing([role], topology, s.name)), None)
    if active is None:
        return None
    name = find([role], RoleSnapshot.healthy(topology, active))[0]
    for kind, members in (
        (TargetKind.NODE, topology.nodes),
        (TargetKind.ETCD, topology.etcd),
        (TargetKind.COORDINATOR, topology.coordinators),
        (TargetKind.ACQUIRER, topology.simulated_acquirers),
    ):
        if any(member.name == name for member in members):
            return kind
    if name.startswith(SITE):
        return TargetKind.SITE
    return TargetKind.SWITCH if name.startswith(SWITCH) else TargetKind.LINK
