"""Queries the health, alarms and leadership of etcd members."""

import http.client
import json
import re
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, Final

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import EtcdRequestError
from coordinator.runtime.installation import doc_path
from coordinator.tls.connections import Credentials
from deploy.topology import EtcdMember

NOSPACE: Final = "NOSPACE"

_OWN_ID: Final = re.compile(r'\netcd_server_id\{server_id="(\w+)"')
_ACTIVE_PEER: Final = re.compile(r'\netcd_network_active_peers\{.*Remote="(\w+)"\} [1-9]')


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a health check. `problem` is etcd's reason, or the connection error.

    `responds` means that the member's process is running, even if it has lost the other members.
    It has then reported its `version`, its `id`, and the ids of its connected `peers`.
    """

    problem: str = ""
    responds: bool = False
    version: str = ""
    id: str = ""
    peers: frozenset[str] = frozenset()

    @property
    def ok(self) -> bool:
        """Whether the etcd member has a leader and no alarm, and answers a linearizable read."""
        return not self.problem

    @property
    def is_refused(self) -> bool:
        """Whether the member's host answered that nothing listens on its port."""
        return "refused" in self.problem

    @property
    def alarm(self) -> str:
        """The etcd member's NOSPACE or CORRUPT alarm if it runs but rejects writes; else empty."""
        return self.problem.removeprefix("ALARM ") if self.problem.startswith("ALARM ") else ""


def health(client: str, tls: Credentials | None = None, timeout_s: float = 1.0) -> Health:
    """Run the health check of the etcd member at the address `client` (`host:port`)."""
    return Health(_problem_in(request(client, tls, timeout_s, "GET", "/health")))


def _problem_in(reply: dict[str, Any]) -> str:
    """Return why a response does not show a healthy member, or "" if it does."""
    return "" if reply.get("health") == "true" else reply.get("reason") or "unhealthy"


def diagnose(client: str, tls: Credentials | None = None, timeout_s: float = 1.0) -> Health:
    """Run a member's health check, after asking for its version, which needs no other member."""
    with closing(_connect(client, tls, timeout_s)) as connection:
        reply = _exchange(connection, "GET", "/version")
        if "etcdserver" not in reply:
            return Health(reply.get("reason") or "unhealthy")
        # Only the metrics show a cut between two followers: both pass the health check.
        try:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode(errors="replace")
        except OSError, http.client.HTTPException:
            metrics = ""
            connection.close()  # the next request reopens it
        problem = _problem_in(_exchange(connection, "GET", "/health"))
    own_id = found[1] if (found := _OWN_ID.search(metrics)) else ""
    peers = frozenset(_ACTIVE_PEER.findall(metrics))
    return Health(problem, responds=True, version=str(reply["etcdserver"]), id=own_id, peers=peers)


def healthy(client: str, tls: Credentials | None = None, timeout_s: float = 1.0) -> bool:
    """Whether the etcd member at the address `client` passes its health check."""
    return health(client, tls, timeout_s).ok


def describe_alarm(alarm: str) -> str:
    """What an etcd alarm means for the cluster, and which runbook applies."""
    state, runbook = (
        ("is full", "etcd-full") if alarm == NOSPACE else ("is faulty", "etcd-restored")
    )
    return (
        f"etcd {state} ({alarm}) and rejects writes, so failover is impossible now: "
        f"see {doc_path(f'operations/{runbook}.md')}"
    )


def leader(
    members: Iterable[EtcdMember], tls: Credentials | None = None, timeout_s: float = 1.0
) -> str:
    """Return the name of the etcd member that reports being the leader; empty if none does.

    If several do, the one with the highest term wins. Each may take `timeout_s` to answer.
    """
    found = []
    for member in members:
        with suppress(EtcdRequestError):
            if term := EtcdAdmin([member.client], tls, timeout_s).leader_term():
                found.append((term, member.name))
    return max(found)[1] if found else ""


def request(
    client: str, tls: Credentials | None, timeout_s: float, method: str, path: str, body: str = ""
) -> dict[str, Any]:
    """Send an HTTP request to an etcd member, and return its JSON response.

    If the request fails, only `reason` is set.
    """
    with closing(_connect(client, tls, timeout_s)) as connection:
        return _exchange(connection, method, path, body)


def _connect(client: str, tls: Credentials | None, timeout_s: float) -> http.client.HTTPConnection:
    """Return a connection to an etcd member, which opens with its first request."""
    if tls:
        return http.client.HTTPSConnection(client, timeout=timeout_s, context=tls.client_context())
    return http.client.HTTPConnection(client, timeout=timeout_s)


def _exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: str = ""
) -> dict[str, Any]:
    """Do what `request` does, on a connection that stays open."""
    try:
        connection.request(method, path, body)
        response = json.loads(connection.getresponse().read())
    except (OSError, http.client.HTTPException, ValueError) as problem:
        return {"reason": str(problem) or type(problem).__name__}
    return response if isinstance(response, dict) else {}
