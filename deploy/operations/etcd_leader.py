"""Places etcd's leader with the operator's certificate, where the coordinators may not."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from coordinator.configuration import switch_refusal
from coordinator.etcd.leader_placement import LeaderPlacement
from coordinator.keyvalue import EtcdRequestError
from coordinator.records import Keys
from coordinator.tls.names import CertificateError
from deploy.clusters import cluster_status, patience
from deploy.operations import etcd_auth
from deploy.topology import Topology


def place_etcd_leader(topology: Topology, report: Callable[[str], None]) -> None:
    """Move etcd's leader out of the active site, if etcd checks permissions.

    Only `root` may then move it, and a coordinator should not have that role. The move only
    shortens a later failover, so a silent etcd neither fails nor delays the caller's command.
    """
    sites = [site.name for site in topology.sites]
    with suppress(EtcdRequestError, CertificateError), patience.patiently(0):
        if len(sites) == 1 or not etcd_auth.is_enabled(topology):
            return
        records = cluster_status.read(topology)
        configuration = records.configuration
        if configuration is None:
            return
        # The witness comes first. A standby that is out of sync may be unfit to lead.
        places = [member.place for member in topology.etcd if member.place not in sites]
        places += [site for site in sites if not switch_refusal(configuration, site)]
        wanted = [each.client for place in places for each in topology.etcd if each.place == place]
        slow_places = {each.place for each in records.reports if each.etcd_slow_sync_ms}
        slow = frozenset(each.client for each in topology.etcd if each.place in slow_places)
        asyncio.run(_place(topology, configuration.active_site, tuple(wanted), slow, report))


async def _place(
    topology: Topology,
    active_site: str,
    wanted: tuple[str, ...],
    slow: frozenset[str],
    report: Callable[[str], None],
) -> None:
    """Make one attempt to give the leadership to a wanted member."""
    active_first = sorted(topology.etcd, key=lambda member: member.place != active_site)
    placement = LeaderPlacement(
        [member.client for member in active_first],
        Keys(topology.cluster).configuration,
        topology.timings.etcd_deadline_ms,
        topology.credentials(),
        lambda kind, why: report(f"{kind}: {why}"),
    )
    try:
        await placement.place(lambda: wanted, slow)
    finally:
        await placement.close()
