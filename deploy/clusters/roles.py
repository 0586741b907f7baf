"""Resolves a target, such as "leader" or "site:b", to the names that it stands for now.

Drills, `kessai stop` and `kessai restart` share these targets, which `kessai drill steps` lists.
A process's name wins over a role, and a role wins over a site's name.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from deploy.clusters.interface import SITE, SWITCH
from deploy.inputs.values import closest
from deploy.topology import Topology

BETWEEN_SITES: Final = "between-sites"
"""The link between the two sites."""

TERMINALS_LINK: Final = "terminals-link:"
"""Before a site's name: the link between that site and the terminals."""

_SWITCHES: Final = re.compile(r"(standby-)?(?:switch-([1-9][0-9]*)|all-(switches))")
_NAMED_SWITCH: Final = re.compile(SWITCH + r"([a-z0-9-]+)/([1-9][0-9]*)")
_ROLES: Final = (
    "leader",
    "follower",
    "standby-node",
    "etcd-leader",
    "etcd-member",
    "all-etcd",
    "coordinator",
    "acquirer",
    "all-acquirers",
    "active-site",
    "standby-site",
    BETWEEN_SITES,
    "terminals-link",
    *(f"{side}{which}" for side in ("", "standby-") for which in ("switch-1", "switch-2")),
    "all-switches",
    "standby-all-switches",
    "everything",
)


class NoTarget(LookupError):
    """A fault's target cannot be resolved in this cluster."""


class UnknownTarget(NoTarget):
    """A target is neither a role nor a name in the topology."""

    def __init__(self, target: str) -> None:
        super().__init__(f"unknown target {target!r}")
        self._target = target

    def suggest(self, topology: Topology, accepts: Callable[[str], bool]) -> str:
        """Return the error with the most similar target that the caller `accepts`, or with all."""
        known = list(filter(accepts, dict.fromkeys((*_ROLES, *_literal_names(topology)))))
        if near := closest(self._target, known):
            return f"{self}; did you mean {near!r}?"
        return f"{self}; available: {', '.join(known) or 'none'}"


@dataclass(frozen=True, slots=True)
class RoleSnapshot:
    """A snapshot of the cluster's roles, used to resolve fault targets.

    `active`: the active site. `down`: names with an active fault. `touched`: names targeted so far.
    `preferred`: names to pick first. An empty string means unknown.
    """

    topology: Topology
    leader: str = ""
    active: str = ""
    etcd_leader: str = ""
    down: frozenset[str] = frozenset()
    touched: frozenset[str] = frozenset()
    preferred: frozenset[str] = frozenset()

    @classmethod
    def healthy(cls, topology: Topology, active: str) -> RoleSnapshot:
        """Make up the roles of a healthy cluster, in which the first node and etcd member lead."""
        etcd_leader = topology.etcd[0].name if topology.etcd else ""
        return cls(topology, topology.site(active).nodes[0].name, active, etcd_leader)


def find(roles: Iterable[str], snapshot: RoleSnapshot) -> tuple[str, ...]:
    """Resolve fault target roles, such as `leader`, to distinct names. Raises `NoTarget`."""
    found: dict[str, None] = {}
    for role in roles:
        if found:
            taken = (within(name, snapshot.topology) for name in found)
            snapshot = replace(snapshot, down=snapshot.down.union(*taken))
        found.update(dict.fromkeys(_resolve_role(role, snapshot)))
    return tuple(found)


def within(name: str, topology: Topology) -> frozenset[str]:
    """Return a set with `name` and, if it names a site, all the processes in that site."""
    place = name.removeprefix(SITE)
    return frozenset((name, *(topology.at(place) if place != name else ())))


def nodes_within(names: Iterable[str], topology: Topology) -> set[str]:
    """Return the nodes that these names of nodes and sites stand for."""
    targeted = {each for name in names for each in within(name, topology)}
    return targeted & {node.name for node in topology.nodes}


def _resolve_role(role: str, snapshot: RoleSnapshot) -> tuple[str, ...]:
    """Return the processes, sites, links or switches that a role such as `leader` stands for.

    Raises `NoTarget`.
    """
    topology = snapshot.topology
    if role in _literal_names(topology):
        return (role,)
    if (match := _NAMED_SWITCH.fullmatch(role)) is not None:
        return _switches(match.group(1), int(match.group(2)), topology)
    if (match := _SWITCHES.fullmatch(role)) is not None:
        site = (
            standby_site(snapshot)
            if match.group(1)
            else _require_known(snapshot.active, "which site is active")
        )
        return _switches(site, 0 if match.group(3) else int(match.group(2)), topology)
    etcd = [member.name for member in topology.etcd]
    match role:
        case "leader":
            return (_require_known(snapshot.leader, "the leader"),)
        case "follower":
            leader = _require_known(snapshot.leader, "the leader, and therefore its followers")
            active = topology.site(_require_known(snapshot.active, "which site is active"))
            return _pick_one(role, [n.name for n in active.nodes if n.name != leader], snapshot)
        case "standby-node":
            return _pick_one(
                role, [n.name for n in topology.site(standby_site(snapshot)).nodes], snapshot
            )
        case "etcd-leader":
            return (_require_known(snapshot.etcd_leader, "which etcd member leads"),)
        case "etcd-member":
            etcd.sort(key=lambda name: name == snapshot.etcd_leader)
            return _pick_one(role, etcd, replace(snapshot, touched=frozenset()))
        case "all-etcd":
            return tuple(etcd) or _pick_one(
                role, etcd, snapshot
            )  # an external etcd is never a target
        case "coordinator":
            return _pick_one(role, [each.name for each in topology.coordinators], snapshot)
        case "acquirer" | "all-acquirers":
            names = tuple(each.name for each in topology.simulated_acquirers)
            if not names:
                raise NoTarget("the cluster has no simulated acquirer")
            return _pick_one(role, names, snapshot) if role == "acquirer" else names
        case "active-site":
            return (SITE + _require_known(snapshot.active, "which site is active"),)
        case "standby-site":
            return (SITE + standby_site(snapshot),)
        case "terminals-link":
            return (TERMINALS_LINK + _require_known(snapshot.active, "which site is active"),)
        case "everything":
            return tuple(SITE + place for place in topology.places())
    if role == BETWEEN_SITES:
        raise NoTarget("the cluster has only one site")
    if role in topology.places():
        return (SITE + role,)
    raise UnknownTarget(role)


def _literal_names(topology: Topology) -> tuple[str, ...]:
    """Return the processes, sites and links that a fault can target by name, without switches."""
    places = topology.places()
    sites = [site.name for site in topology.sites]
    return (
        *(name for place in places for name in topology.at(place)),
        *(each.name for each in topology.simulated_acquirers),
        *(SITE + place for place in places),
        *(TERMINALS_LINK + site for site in sites),
        *([BETWEEN_SITES] if len(sites) > 1 else []),
    )


def _switches(site: str, number: int, topology: Topology) -> tuple[str, ...]:
    """Return the name of a site's network switch `number`, or of all its switches for 0."""
    count = next((each.switches for each in topology.sites if each.name == site), 0)
    if not count or number > count:
        raise NoTarget(f"site {site} has no switch {number or 1}: it has {count}")
    numbers = [number] if number else range(1, count + 1)
    return tuple(f"{SWITCH}{site}/{each}" for each in numbers)


def standby_site(snapshot: RoleSnapshot) -> str:
    """Return the standby site's name. Raises `NoTarget` if there is none."""
    others = [site.name for site in snapshot.topology.sites if site.name != snapshot.active]
    if not others:
        raise NoTarget("the cluster has no standby site")
    if not snapshot.active or len(others) != 1:
        raise NoTarget("there is no standby site at this moment")
    return others[0]


def _pick_one(role: str, names: Iterable[str], snapshot: RoleSnapshot) -> tuple[str, ...]:
    """Return a 1-tuple with the first of `names` that is up, preferring one not faulted before."""
    there = sorted(names, key=lambda name: name not in snapshot.preferred)
    up = [name for name in there if name not in snapshot.down]
    if not up:
        raise NoTarget(f"no {role} is left" if there else f"the cluster has no {role}")
    return (next((name for name in up if name not in snapshot.touched), up[0]),)


def _require_known(name: str, what: str) -> str:
    """Return the name that a fault target resolved to, or raise `NoTarget` if there is none."""
    if not name:
        raise NoTarget(f"cannot determine {what}")
    return name
