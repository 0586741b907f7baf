"""The status of the database behind the PostgreSQL engine, and a client for Patroni's REST API."""

import base64
import http.client
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Final

import msgspec

from deploy.clusters.node_client import NodeStatus
from deploy.topology import Topology
from deploy.topology.postgres import DatabaseServer

API_USER: Final = "patroni"
_SWITCHOVER_TIMEOUT_S: Final = 60.0


class WalSender(msgspec.Struct, frozen=True):
    """A row of the primary's `pg_stat_replication`."""

    application_name: str
    state: str


class PatroniMember(msgspec.Struct, frozen=True):
    """A server's state, from Patroni's `/patroni` endpoint.

    `sync_standby` is whether Patroni has recorded it in etcd as a standby that it may promote.
    """

    state: str
    role: str = ""
    timeline: int | None = None
    replication_state: str = ""
    replication: tuple[WalSender, ...] = ()
    sync_standby: bool = False

    @property
    def is_primary(self) -> bool:
        """Whether this PostgreSQL server is running as the primary."""
        return self.state == "running" and self.role == "primary"

    @property
    def healthy(self) -> bool:
        """Whether the server is a running primary or a streaming standby."""
        return self.is_primary or self.replication_state == "streaming"

    @property
    def streaming(self) -> frozenset[str]:
        """The names of the PostgreSQL standbys that are streaming WAL from this server."""
        return frozenset(
            row.application_name for row in self.replication if row.state == "streaming"
        )


Members = Mapping[str, PatroniMember | None]
"""By node name; None if Patroni does not respond."""


@dataclass(frozen=True, slots=True)
class DatabaseStatus:
    """The database as a serving node sees it. `primary` is empty if no node serves.

    `primary` is a node name in a local Patroni cluster, and otherwise `host:port`. Kessai does not
    know the servers of a user's database, so `site`, `mode` and `members` are empty for it.
    """

    primary: str
    synchronous: tuple[str, ...]
    site: str
    mode: str
    members: Members

    @classmethod
    def of(cls, topology: Topology, node: NodeStatus | None, members: Members) -> DatabaseStatus:
        """Builds the PostgreSQL status from a serving node's status and Patroni's members."""
        address = node.database_primary if node else ""
        standbys = node.database_standbys if node else ()
        primary = next((s.name for s in topology.database_servers if s.postgres == address), "")
        if not primary:
            return cls(address, standbys, "", "", members)
        site = topology.site_of(primary)
        mode = "degraded" if set(standbys) <= set(topology.at(site)) else "in sync"
        return cls(primary, standbys, site, mode if topology.sites[1:] else "one site", members)

    def role_of(self, name: str) -> str:
        """The role of a Patroni member, or its state if it is unhealthy."""
        member = self.members.get(name)
        if member is None:
            return "unreachable"
        if not member.healthy:
            return "not streaming" if member.state == "running" else member.state
        if member.is_primary:
            return "primary"
        if not self.primary:  # only a serving node reports which standbys are synchronous
            return "standby"
        return "sync standby" if name in self.synchronous else "async standby"


def poll_members(servers: Iterable[DatabaseServer], timeout_s: float = 1.0) -> Members:
    """Queries Patroni on every database server concurrently."""
    with ThreadPoolExecutor() as pool:
        calls = {each.name: pool.submit(member_status, each, timeout_s) for each in servers}
    return {name: call.result() for name, call in calls.items()}


def member_status(server: DatabaseServer, timeout_s: float = 1.0) -> PatroniMember | None:
    """Fetches a database server's state from its Patroni; None if Patroni does not respond."""
    try:
        with closing(http.client.HTTPConnection(server.api, timeout=timeout_s)) as connection:
            connection.request("GET", "/patroni")
            return msgspec.json.decode(connection.getresponse().read(), type=PatroniMember)
    except OSError, http.client.HTTPException, msgspec.MsgspecError:
        return None


def switchover(primary: DatabaseServer, candidate: str, password: str) -> str:
    """Asks Patroni to make `candidate` the primary. Returns why it failed, or ""."""
    body = msgspec.json.encode({"leader": primary.name, "candidate": candidate})
    token = base64.b64encode(f"{API_USER}:{password}".encode()).decode()
    connection = http.client.HTTPConnection(primary.api, timeout=_SWITCHOVER_TIMEOUT_S)
    try:
        connection.request("POST", "/switchover", body, {"Authorization": f"Basic {token}"})
        response = connection.getresponse()
        return "" if response.status == http.client.OK else f"Patroni: {response.read().decode()}"
    except (OSError, http.client.HTTPException) as problem:
        return f"Patroni: {problem}"
    finally:
        connection.close()
