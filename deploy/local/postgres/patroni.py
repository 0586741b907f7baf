"""Installs Patroni into its own directory, and generates its configuration."""

import hashlib
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.names import CLUSTER_CA
from deploy.clusters import ClusterError
from deploy.clusters.database import API_USER
from deploy.local.postgres.programs import LOCAL_PARAMETERS
from deploy.local.tools import wheels
from deploy.local.tools.tool import TOOLS, ToolMissing, install_lock
from deploy.topology import Topology
from deploy.topology.postgres import DatabaseServer

SUPERUSER: Final = "postgres"
WAL_TIMEOUT_S: Final = 3
_LOCK_FILE: Final = Path(__file__).with_name("patroni.lock")

_PARAMETERS: Final = {
    **LOCAL_PARAMETERS,
    # Commits wait for a silent synchronous standby until its WAL sender times out.
    "wal_sender_timeout": f"{WAL_TIMEOUT_S}s",
    "wal_receiver_timeout": f"{WAL_TIMEOUT_S}s",
    "wal_retrieve_retry_interval": "500ms",
    "hot_standby_feedback": "on",  # evidence is exported from standbys
    "shared_buffers": "512MB",
    "max_wal_size": "2GB",
    "max_slot_wal_keep_size": "8GB",
}


def find(report: Callable[[str], None] = lambda line: None, tools: Path = TOOLS) -> Path:
    """The directory of Patroni's pinned packages, installed if needed. Raises `ToolMissing`."""
    version = hashlib.sha256(_LOCK_FILE.read_bytes()).hexdigest()[:12]
    folder = tools / f"patroni-{sys.implementation.cache_tag}-{version}"
    if folder.exists():
        return folder
    with install_lock(tools):
        if not folder.exists():
            report(f"installing Patroni into {folder}")
            _install_patroni_packages(folder)
    return folder


def _install_patroni_packages(folder: Path) -> None:
    """Installs Patroni's pinned Python packages into a folder with pip. Raises `ToolMissing`."""
    with tempfile.TemporaryDirectory(prefix=".", dir=folder.parent) as work:
        target = Path(work, "packages")
        try:
            wheels.pip_install(_LOCK_FILE.read_text(), target)
        except ClusterError as problem:
            raise ToolMissing(f"Patroni is missing: {problem}") from problem
        target.rename(folder)


def command(packages: Path, script: str, *arguments: str | Path) -> list[str]:
    """Builds the command that runs `patroni` or `patronictl` isolated from site packages.

    It can import only `packages` and the standard library.
    """
    python = ["env", f"PYTHONPATH={packages}", sys.executable, "-S"]
    return [*python, str(packages / "bin" / script), *map(str, arguments)]


def synchronous_count(topology: Topology) -> int:
    """Returns how many PostgreSQL standbys a commit awaits; enough to reach the other site."""
    to_reach_remote = max(len(site.nodes) for site in topology.sites) if topology.sites[1:] else 1
    return min(max(topology.copies_min - 1, to_reach_remote), len(topology.nodes) - 1)


def configuration(
    topology: Topology, server: DatabaseServer, folder: Path, programs: Path, password: str
) -> dict[str, Any]:
    """Builds the Patroni configuration of one database server, with its data below `folder`."""
    assert topology.patroni is not None
    etcd_tls, server_tls, client_tls = _tls_options(topology, server.name)
    priority = 2 if topology.site_of(server.name) == topology.active_site else 1
    return {
        "scope": topology.cluster,
        "name": server.name,
        "log": {"deduplicate_heartbeat_logs": True},
        "restapi": {
            "listen": server.api,
            "connect_address": server.api,
            "authentication": {"username": API_USER, "password": password},
        },
        "etcd3": {"hosts": topology.etcd_endpoints, **etcd_tls},
        "bootstrap": {
            "dcs": _dynamic_configuration(topology),
            "initdb": [{"encoding": "UTF8"}, "no-locale", "data-checksums"],
        },
        "postgresql": {
            "listen": server.postgres,
            "connect_address": server.postgres,
            "data_dir": str(folder / "data"),
            "bin_dir": str(programs),
            "pgpass": str(folder / "pgpass"),
            "authentication": {
                purpose: {"username": user, "password": password, **client_tls}
                for purpose, user in (("superuser", SUPERUSER), ("replication", "replicator"))
            },
            "pg_hba": ["host all,replication all all scram-sha-256"],
            "parameters": {**_PARAMETERS, **server_tls, **topology.patroni.parameters},
            "basebackup": {"checkpoint": "fast"},
            "use_pg_rewind": True,
            "remove_data_directory_on_rewind_failure": True,
        },
        "watchdog": {"mode": "off"},  # it would reboot this machine
        "tags": {"failover_priority": priority, "sync_priority": priority},
    }


def _dynamic_configuration(topology: Topology) -> dict[str, Any]:
    """The cluster-wide settings that Patroni keeps in etcd."""
    assert topology.patroni is not None
    return {
        "ttl": topology.patroni.ttl_s,
        "loop_wait": topology.patroni.loop_wait_s,
        "retry_timeout": topology.patroni.retry_timeout_s,
        "failsafe_mode": True,  # the primary survives an etcd outage while it reaches all members
        "synchronous_mode": True,
        "synchronous_mode_strict": topology.copies_min > 1,
        "synchronous_node_count": synchronous_count(topology),
        # Patroni takes some settings, such as max_connections, only from here.
        "postgresql": {"parameters": topology.patroni.parameters},
    }


def _tls_options(topology: Topology, node: str) -> tuple[dict[str, str], ...]:
    """Returns Patroni's TLS options for etcd, for PostgreSQL and for PostgreSQL's clients.

    The first two use the node's certificate.
    """
    if not topology.secured:
        return {}, {}, {}
    own, ca = (str(Path(topology.certificate(node), file)) for file in (CERTIFICATE, CLUSTER_CA))
    return (
        {"protocol": "https", "cacert": ca, "cert": own, "key": own},
        {"ssl": "on", "ssl_cert_file": own, "ssl_key_file": own},
        {"sslmode": "verify-ca", "sslrootcert": ca},
    )
