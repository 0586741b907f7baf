"""The settings and certificates of a local cluster's test acquirers (docs/acquirers.md)."""

import shutil
import sys
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import (
    PRIVATE,
    write_atomically,
)
from coordinator.tls.names import Role
from deploy.acquirer.settings import Behaviour, Settings
from deploy.tls.authority import CA_DAYS, generate_ca, sign
from deploy.topology import Acquirer, Topology
from node import settings as node_settings
from node.host_profile import extract_profile

_CA: Final = "ca.pem"
_SERVER: Final = "server.pem"
_CLIENT: Final = "client.pem"

_SERVER_NAME: Final = "acquirer.kessai.internal"
"""In place of its address, which changes with the backend. It is never looked up."""


def acquirer_command(settings: Path) -> list[str]:
    """Return a test acquirer's command line."""
    return [sys.executable, "-m", "deploy.acquirer", "--settings", str(settings)]


class LocalAcquirer:
    """One simulated acquirer of the cluster under `root`.

    Like a real one, it has its own CA, so it can call nothing in the cluster.
    """

    def __init__(self, acquirer: Acquirer, topology: Topology, root: Path) -> None:
        self._acquirer = acquirer
        self._cluster = topology.cluster
        self._uses_tls = topology.secured
        self._certificates = root / "acquirers" / acquirer.name

    def create_certificates(self) -> None:
        """Generate its CA and both ends' certificates, if TLS is on and any of them is missing."""
        folder, name = self._certificates, self._acquirer.name
        if not self._uses_tls or all((folder / each).exists() for each in (_CA, _SERVER, _CLIENT)):
            return
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        ca = generate_ca(f"test acquirer {name}")
        for file, hosts in ((_SERVER, (_SERVER_NAME,)), (_CLIENT, ())):
            pair = sign(ca, self._cluster, Role.GATEWAY, name, hosts=hosts, days=CA_DAYS)
            write_atomically(folder / file, pair.key_pem + pair.certificate_pem, PRIVATE)
        write_atomically(folder / _CA, ca.certificate_pem)

    def build_settings(self, books: Path) -> Settings:
        """Build the settings of its process, which keeps its books in the folder `books`."""
        own = self._acquirer
        behaviour = Behaviour(
            latency_ms=own.simulation.latency_ms,
            decline_rate=own.simulation.decline_rate,
            detects_duplicates=own.books_detect_duplicates,
            remembers_reversals=own.books_remember_reversals,
        )
        settings = Settings(
            own.name, own.address, str(books), behaviour, profile=extract_profile(own)
        )
        return msgspec.structs.replace(settings, **self._tls_files(_SERVER))

    def build_link(self, node: str = "") -> node_settings.Acquirer:
        """Build a node's settings for its link. It names itself, so that its line can be cut."""
        link, name = self._acquirer.link_settings(), _SERVER_NAME if self._uses_tls else ""
        files = self._tls_files(_CLIENT)
        return msgspec.structs.replace(link, server_name=name, sign_on_name=node, **files)

    def _tls_files(self, own: str) -> dict[str, str]:
        """Return the `ca` and `certificate` settings of one end; empty without TLS."""
        files = {"ca": _CA, "certificate": own} if self._uses_tls else {}
        return {key: str(self._certificates / name) for key, name in files.items()}
