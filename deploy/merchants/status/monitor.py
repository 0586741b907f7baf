"""Polls the cluster for the status page, and keeps the last result on disk."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from coordinator.runtime.atomic_files import (
    write_atomically,
)
from coordinator.runtime.clocks import wall_ms
from coordinator.tls.names import CertificateError, Role
from deploy.clusters import ClusterError
from deploy.clusters.acquirer_status import find_stopped_services
from deploy.merchants.leader import LeaderConnection, NoLeaderError
from deploy.topology import Endpoint, Topology
from deploy.topology.acquirers import find_declined_services
from node.ledger.windows import Windows, decode_windows

FILE: Final = "status.json"


class Snapshot(msgspec.Struct, frozen=True):
    """The schedule and the offered services (empty: all) when a leader last served, at `at_ms`.

    `outage_ms` is the last time since then at which nodes responded but none served. `stopped`
    and `partly_stopped` name the services whose acquirers were down, for all or for some brands.
    `unrouted` names the card services that are always declined, because they have no acquirer.
    """

    format: Literal[1] = 1
    at_ms: int = 0
    schedule: Windows = Windows()
    services: tuple[str, ...] = ()
    outage_ms: int = 0
    stopped: tuple[str, ...] = ()
    partly_stopped: tuple[str, ...] = ()
    unrouted: tuple[str, ...] = ()


class Monitor:
    """Updates `snapshot` with a watcher's certificate, which can change nothing."""

    def __init__(
        self, topology: Callable[[], Topology], folder: Path, log: Callable[[str], None]
    ) -> None:
        self._topology = topology
        self._file = folder / FILE
        self._log = log
        self._problem = ""
        self._leader = LeaderConnection(self._endpoints)
        self.snapshot = Snapshot()
        with suppress(OSError, ValueError, msgspec.MsgspecError):  # it is only a cache
            self.snapshot = msgspec.json.decode(self._file.read_bytes(), type=Snapshot)

    def poll(self) -> None:
        """Refresh the status snapshot from the cluster; on failure, log and keep the old one."""
        problem = ""
        try:
            self.snapshot = self._fetch_snapshot()
            self._save_snapshot()
        except (CertificateError, ClusterError, OSError) as error:
            problem = str(error)
            if isinstance(error, NoLeaderError) and error.reachable:
                self.snapshot = msgspec.structs.replace(self.snapshot, outage_ms=wall_ms())
        if problem != self._problem:
            self._problem = problem
            self._log(problem or "up to date again")

    def close(self) -> None:
        """Close the connection to the cluster."""
        self._leader.close()

    def _fetch_snapshot(self) -> Snapshot:
        """Fetch the maintenance schedule and the active site's payment services from the leader."""
        control, status = self._leader.connect()
        schedule = decode_windows(control.windows().windows)
        topology = self._topology()
        offered = {site.name: site.services for site in topology.sites}
        stopped, partly_stopped = find_stopped_services(status, topology.without_acquirer)
        declined = find_declined_services(topology.acquirers, topology.without_acquirer)
        routed = {name for acquirer in topology.acquirers for name in acquirer.services}
        return Snapshot(
            at_ms=wall_ms(),
            schedule=schedule,
            services=offered.get(status.site, ()),
            stopped=stopped,
            partly_stopped=partly_stopped,
            unrouted=tuple(name for name in declined if name not in routed),
        )

    def _save_snapshot(self) -> None:
        """Atomically write the status page's latest cluster data to its file."""
        self._file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self._file, msgspec.json.encode(self.snapshot))

    def _endpoints(self) -> dict[str, Endpoint]:
        """Return each node's control endpoint, with the TLS credentials of the watcher role."""
        topology = self._topology()
        tls = topology.credentials(Role.WATCHER)
        return {node.name: Endpoint(node.peers, tls) for node in topology.nodes}
