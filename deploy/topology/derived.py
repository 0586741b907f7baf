"""Topologies that differ from another in one thing, such as the number of nodes."""

import itertools
import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from coordinator.configuration import majority
from coordinator.monitor.settings import Mode
from deploy.topology.model import Node, Site, Topology

OLD_SYSTEM: Final = "legacy-2node"


def resized(name: str, topology: Topology, count: int) -> tuple[str, Topology]:
    """Return a derived name and a copy of the topology with `count` nodes in every site.

    `copies_min` is kept unless one site alone could no longer meet it.
    """
    if all(len(site.nodes) == count for site in topology.sites):
        return name, topology
    sites = tuple(
        replace(site, nodes=tuple(itertools.islice(_extendable_nodes(site, topology), count)))
        for site in topology.sites
    )
    copies_min = min(topology.copies_min, majority(count))
    derived = re.sub(r"-\d+node$", "", name) + f"-{count}node"
    return (
        f"{name}-both-sites" if derived == name else derived,
        replace(topology, sites=sites, copies_min=copies_min, hosts=()),
    )


def _extendable_nodes(site: Site, topology: Topology) -> Iterator[Node]:
    """Yield a site's existing nodes, then endless new ones with generated names and addresses."""
    yield from site.nodes
    for number in itertools.count(len(site.nodes) + 1):
        name, host = f"{site.name[:28]}{number}", f"127.1.{topology.sites.index(site)}.{number}"
        if name not in topology.programs:
            yield Node(name, f"{host}:7101", f"{host}:7201", f"{host}:7301")


def with_one_switch(topology: Topology) -> Topology:
    """Return a copy with one network switch in each site."""
    return replace(topology, sites=tuple(replace(site, switches=1) for site in topology.sites))


def with_manual_failover(topology: Topology) -> Topology:
    """Return a copy in which only an operator fails over to the standby site."""
    return replace(topology, switching=replace(topology.switching, mode=Mode.MANUAL))


def with_standby_of(topology: Topology, old_system: Topology) -> Topology:
    """Return a copy whose standby lags like the old system's, and offers the same services.

    Coordinators never promote a standby that lacks data, so failover is manual too.
    """
    old = old_system.sites[-1]
    active = topology.site(topology.active_site)
    sites = tuple(
        site
        if site is active
        else replace(site, batch_every_ms=old.batch_every_ms, services=old.services)
        for site in topology.sites
    )
    copies_min = min(topology.copies_min, majority(len(active.nodes)))
    return replace(with_manual_failover(topology), sites=sites, copies_min=copies_min)
