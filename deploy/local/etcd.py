"""Locates a supported etcd binary and builds a member's command line.

etcd below 3.5.16 is refused: a stalled etcd leader of those versions that wakes up revokes leases
it should not (etcd#15247), and 3.5.0 to 3.5.2 may disagree about the data itself.
`python -m deploy.local.etcd` prints the path, after fetching one if there is none.
"""

from __future__ import annotations

import re
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.settings import bind_addresses, path_addresses
from coordinator.tls.connections import CERTIFICATE, CLUSTER_CA
from deploy.local.tools.tool import Tool, ToolMissing, version_of
from deploy.topology import EtcdMember, Topology, listen_host

LEAST: Final = (3, 5, 16)


def check(etcd: Path) -> None:
    """Raises `ToolMissing` if the `etcd` binary is too old or is not etcd."""
    need = f"Kessai needs {_REQUIRED} (leases, etcd#15247)"
    found = version(etcd)
    if not found:
        raise ToolMissing(f"{etcd} does not report an etcd version. {need}")
    if tuple(map(int, found.split("."))) < LEAST:
        raise ToolMissing(f"{etcd} is etcd {found}, which is too old. {need}")


def version(etcd: Path) -> str:
    """Returns the etcd binary's version, such as "3.5.16", or "". Raises `ToolMissing`."""
    found = re.search(r"etcd Version: (\d+\.\d+\.\d+)", version_of(etcd))
    return found[1] if found else ""


_OLD_SUITES: Final = frozenset({"bullseye", "bookworm", "focal", "jammy", "noble"})
_REQUIRED: Final = f"{'.'.join(map(str, LEAST))} or later"

find: Final = Tool(
    packages=("etcd-server",),
    inside="usr/bin/etcd",
    check=check,
    too_old=_OLD_SUITES,
    variable="KESSAI_ETCD",
    requirement=f"etcd {_REQUIRED}",
).find


def admin_tool(name: str) -> Tool:
    """Returns the `Tool` that finds or downloads the `etcdctl` or `etcdutl` binary."""
    return Tool(
        packages=("etcd-client" if name == "etcdctl" else "etcd-server",),
        inside=f"usr/bin/{name}",
        check=partial(version_of, argument="version"),
        too_old=_OLD_SUITES,
        variable=f"KESSAI_{name.upper()}",
        requirement=f"{name} {_REQUIRED}",
    )


def command(
    etcd: Path, topology: Topology, member: EtcdMember, data: Path, *, join: bool = False
) -> list[str]:
    """Builds the command line of an etcd member whose data directory is `data`.

    With `join`, an empty member joins the running cluster instead of bootstrapping a new one.
    The minimum lease etcd grants is one and a half election timeouts, so these are kept well below
    the leader's lease. fsync stays on: a promise granted by etcd must outlive a crash.
    """
    scheme = "https" if topology.secured else "http"
    listen = listen_host(member)

    def urls(addresses: tuple[str, ...]) -> str:
        """Joins addresses into a comma-separated list of URLs."""
        return ",".join(f"{scheme}://{each}" for each in addresses)

    options = {
        "name": member.name,
        "data-dir": data,
        "listen-client-urls": urls(bind_addresses(member.client, member.paths, listen)),
        "advertise-client-urls": urls(path_addresses(member.client, member.paths)),
        "listen-peer-urls": urls(bind_addresses(member.peers, (), listen)),
        "initial-advertise-peer-urls": f"{scheme}://{member.peers}",
        "initial-cluster": ",".join(
            f"{each.name}={scheme}://{each.peers}" for each in topology.etcd
        ),
        "initial-cluster-token": f"kessai-{topology.cluster}",
        "initial-cluster-state": "existing" if join else "new",
        "heartbeat-interval": 100,
        "election-timeout": 500,
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "10m",
        "quota-backend-bytes": 256 * 1024 * 1024,
        "log-level": "warn",
    }  # fmt: skip
    if topology.secured:
        own = Path(topology.tls) / member.name
        for whose in ("", "peer-"):
            options |= {
                f"{whose}cert-file": own / CERTIFICATE,
                f"{whose}key-file": own / CERTIFICATE,
                f"{whose}trusted-ca-file": own / CLUSTER_CA,
                f"{whose}client-cert-auth": "true",
            }
    return [str(etcd), *(f"--{name}={value}" for name, value in options.items())]


def has_data(data: Path) -> bool:
    """Whether an etcd member's data directory has a write-ahead log, and so needs no bootstrap."""
    return (data / "member" / "wal").exists()


def archive_data(data: Path) -> None:
    """Rename a stopped etcd member's files within `data`, so that it starts empty."""
    if (data / "member").exists():
        (data / "member").rename(data / f"member.{time.time_ns()}")


def awaits_join(topology: Topology, member: EtcdMember) -> bool:
    """Whether `member` has been added to the etcd cluster but has not started yet.

    A member that lost its data and was not re-added must not join: it has forgotten its votes.
    """
    others = [other.client for other in topology.etcd if other != member]
    try:
        listed = EtcdAdmin(others, topology.credentials(), 3.0).member(member.peers, stale=True)
    except EtcdRequestError:
        return False
    return listed is not None and not listed.started


if __name__ == "__main__":
    try:
        print(find(report=lambda line: print(f"kessai: {line}", file=sys.stderr, flush=True)))
    except ToolMissing as refusal:
        sys.exit(f"kessai: {refusal}")
