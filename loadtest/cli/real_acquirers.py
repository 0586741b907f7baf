"""Keeps test payments on a running cluster away from real acquirers."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final

import click

from coordinator.tls.names import CertificateError
from deploy.cli import options
from deploy.clusters import ClusterError
from deploy.local.line_record import ALLOW_FLAG
from deploy.topology import Topology
from loadtest.client.services import OFFERED, Service
lazy from deploy.clusters.cluster_status import poll_nodes
lazy from deploy.local.folder import Folder
lazy from node.acquirers.policy import list_routes

allow_option: Final = click.option(
    ALLOW_FLAG, is_flag=True, help="Let test payments reach acquirers that are not simulated."
)

_STATUS_TIMEOUT_S: Final = 2.0

_Routes = Mapping[str, tuple[str, str]]
"""The name and address of the acquirer for each `SERVICE` or `SERVICE/BRAND`."""


def refuse_real_acquirers(topology: Topology, services: Collection[Service] = OFFERED) -> None:
    """Raise `click.ClickException` if test payments of these services would reach a real one."""
    found = {each: name for each, name in find_real_acquirers(topology).items() if each in services}
    if found:
        raise click.ClickException(
            f"{topology.cluster} would send test payments of "
            f"{', '.join(each.name for each in found)} to the real acquirer "
            f"{' and '.join(dict.fromkeys(found.values()))}. If that is its test system, "
            f"pass {ALLOW_FLAG}"
        )


def find_real_acquirers(topology: Topology) -> dict[Service, str]:
    """Return the services whose test payments a real acquirer may get, each with its name."""
    simulated = _list_simulated(topology)
    found: dict[Service, str] = {}
    for routes in _read_routes(topology):
        for service in OFFERED:
            for brand in ("", *service.facts.brands):
                link = routes.get(f"{service.name}/{brand.upper()}") or routes.get(service.name)
                if link and link not in simulated:
                    found.setdefault(service, link[0])
    return found


def _list_simulated(topology: Topology) -> set[tuple[str, str]]:
    """Return the test acquirers of the topology, and those that its local cluster started with."""
    acquirers = topology.simulated_acquirers
    if not topology.hosts:
        with suppress(ClusterError):
            acquirers += Folder(options.CLUSTERS / topology.cluster).topology().simulated_acquirers
    return {(each.name, each.address) for each in acquirers}


def _read_routes(topology: Topology) -> Iterator[_Routes]:
    """Yield the topology's routes, and each reachable node's, because the file may be outdated."""
    yield {route: (a.name, a.address) for a in topology.acquirers for route in list_routes(a)}
    try:
        statuses = poll_nodes(topology.control_endpoints, _STATUS_TIMEOUT_S)
    except CertificateError:  # a load test needs only a gateway's certificate
        return
    for node in filter(None, statuses.values()):
        yield {route: (a.name, a.address) for a in node.acquirers for route in a.routes}
