"""What a node answers to operators, typed: the messages of control.proto without the wire."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any, Final

import grpc

from deploy.clusters import ClusterError
from deploy.topology import Endpoint
from kessai_wire import control_pb2, control_pb2_grpc
from kessai_wire.control_pb2 import FenceReply, MoveReply


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """What a leader knows of one other replica; `lag` is in entries, `feed` how it is fed."""

    node: str
    disk_id: str
    connected: bool
    lag: int
    silent_ms: int
    site: str = ""
    feed: str = ""

    @property
    def replica(self) -> str:
        """`node/disk`, as the in-sync set names it."""
        return f"{self.node}/{self.disk_id}"


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's view of itself and the cluster; the fields of control.proto's NodeStatus."""

    node: str
    disk_id: str
    site: str
    role: str
    epoch: int
    leader: str
    leader_endpoint: str
    commit_index: int
    applied_index: int
    last_index: int
    cluster_id: str
    active_site: str
    copies_min: int
    configuration_revision: int
    in_sync: tuple[str, ...]
    standby_in_sync: tuple[str, ...]
    serving: bool
    reason: str
    peers: tuple[PeerStatus, ...]
    settled: int
    mode: str = ""
    manoeuvre: str = ""
    last_set_change: str = ""
    prune_index: int = 0
    snapshot: str = ""
    log_format: int = 1
    given_up: tuple[str, ...] = ()
    shed: int = 0
    overloaded: bool = False
    queue_delay_ms: int = 0
    audit_progress: str = ""
    certificate_expires_ms: int = 0
    ca_expires_ms: int = 0
    expiring_clients: int = 0
    first_expiring_client: str = ""

    @property
    def replica(self) -> str:
        """`node/disk`, as the in-sync set names it."""
        return f"{self.node}/{self.disk_id}"

    @property
    def counted(self) -> tuple[str, ...]:
        """Every replica, as `node/disk`, that counts in either site."""
        return (*self.in_sync, *self.standby_in_sync)


@dataclass(frozen=True, slots=True)
class NodeAudit:
    """One replica's digest of its log and ledger at exactly `index`; hashes in hexadecimal."""

    node: str
    index: int
    chain_hash: str
    ledger_digest: str
    totals_json: str
    records: int
    problem: str
    rederived: bool = False
    prune_index: int = 0
    incremental: bool = False
    since_index: int = 0


def node_status(said: control_pb2.NodeStatus) -> NodeStatus:
    """From the wire."""
    return NodeStatus(**_named(NodeStatus, said))


def _named(kind: type[Any], said: Any) -> dict[str, Any]:
    """What a message says under the names that `kind` has: hashes in hexadecimal, lists as
    tuples."""
    return {each.name: _plain(getattr(said, each.name)) for each in fields(kind)}


def _plain(value: Any) -> Any:
    match value:
        case str() | int() | float():
            return value
        case bytes():
            return value.hex()
        case control_pb2.PeerStatus():
            return PeerStatus(**_named(PeerStatus, value))
    return tuple(map(_plain, value))


OPTIONS: Final = (
    # A proxy named in the environment is for the outside world, never for our own nodes.
    ("grpc.enable_http_proxy", 0),
    # The default waits a second and more before it tries a restarted node again.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 200),
    # Ledgers and totals grow with the load: gRPC's own limit of 4 MiB would cut evidence short.
    ("grpc.max_receive_message_length", -1),
)


class ControlError(ClusterError):
    """A node that did not answer or refused; names the endpoint, and `code` is gRPC's."""

    def __init__(self, endpoint: Endpoint, code: grpc.StatusCode, words: str) -> None:
        super().__init__(f"{endpoint}: {code.name.lower().replace('_', ' ')}: {words}")
        self.code = code


class Control:
    """A connection to one node's control service. Close it, or use it in a `with`.

    What a node does not answer, or refuses, is raised as `ControlError`.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        address, tls = endpoint.address, endpoint.tls
        self._channel = (
            grpc.secure_channel(address, tls.channel(), options=OPTIONS)
            if tls
            else grpc.insecure_channel(address, options=OPTIONS)
        )
        self._stub = control_pb2_grpc.ControlStub(self._channel)

    def __enter__(self) -> Control:
        return self

    def __exit__(self, *problem: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    def status(self) -> NodeStatus:
        """The node's status."""
        with _told(self.endpoint):
            return node_status(self.begin_status(1.0).result())

    def begin_status(self, timeout_s: float) -> Any:
        """Ask without waiting: a call of gRPC, whose result `node_status` reads."""
        return self._stub.Status.future(control_pb2.StatusRequest(), timeout=timeout_s)

    def handover(self, target: str = "") -> MoveReply:
        """Ask this node, the leader, to hand over to `target` (empty: it chooses)."""
        request = control_pb2.HandoverRequest(target=target)
        with _told(self.endpoint):
            said: MoveReply = self._stub.Handover(request, timeout=5.0)
        return said

    def switch_site(self, site: str) -> MoveReply:
        """Ask this node, the leader, to drain and to switch the active site to `site` (H2)."""
        request = control_pb2.SwitchSiteRequest(site=site)
        with _told(self.endpoint):
            said: MoveReply = self._stub.SwitchSite(request, timeout=5.0)
        return said

    def finish_upgrade(self, copies_min: int = 0) -> control_pb2.FinishUpgradeReply:
        """Ask this node, the leader, to have the newest log format written, and so many copies held
        at least (E6)."""
        request = control_pb2.FinishUpgradeRequest(copies_min=copies_min)
        reply: control_pb2.FinishUpgradeReply
        with _told(self.endpoint):
            reply = self._stub.FinishUpgrade(request, timeout=10.0)
        return reply

    def course(self, after_index: int) -> control_pb2.CourseReply:
        """The newest entries above this one, and how long requests have waited here."""
        request = control_pb2.CourseRequest(after_index=after_index)
        with _told(self.endpoint):
            reply: control_pb2.CourseReply = self._stub.Course(request, timeout=1.0)
        return reply

    def windows(self) -> control_pb2.WindowsReply:
        """The service windows in force."""
        reply: control_pb2.WindowsReply
        with _told(self.endpoint):
            reply = self._stub.Windows(control_pb2.WindowsRequest(), timeout=5.0)
        return reply

    def order_windows(self, windows: bytes) -> control_pb2.WindowsReply:
        """Ask this node, the leader, to put these into force."""
        request = control_pb2.OrderWindowsRequest(windows=windows)
        with _told(self.endpoint):
            reply: control_pb2.WindowsReply = self._stub.OrderWindows(request, timeout=10.0)
        return reply

    def fence(self, epoch: int, timeout_s: float = 5.0) -> FenceReply:
        """Ask this replica to vow, durably, to obey nobody below `epoch` (X4)."""
        request = control_pb2.FenceRequest(epoch=epoch)
        with _told(self.endpoint):
            said: FenceReply = self._stub.Fence(request, timeout=timeout_s)
        return said

    def begin_audit(
        self, at_index: int, timeout_s: float | None = None, *, incremental: bool = False
    ) -> Any:
        """Ask for digests at exactly `at_index` (0: the one now applied) without waiting: a call of
        gRPC, whose result `audited` reads.

        An index still to come is waited for by the node; one that has passed is refused.
        """
        request = control_pb2.AuditRequest(at_index=at_index, incremental=incremental)
        return self._stub.Audit.future(request, timeout=timeout_s)

    def audited(self, call: Any) -> NodeAudit:
        """The answer to `begin_audit`; waits for it."""
        with _told(self.endpoint):
            return NodeAudit(**_named(NodeAudit, call.result()))

    def export(self, at_index: int = 0, timeout_s: float = 60.0) -> Iterator[str]:
        """The ledger as lines of JSON, at `at_index` (0: now)."""
        request = control_pb2.ExportRequest(at_index=at_index)
        with _told(self.endpoint):
            for chunk in self._stub.Export(request, timeout=timeout_s):
                yield from chunk.lines

    def since(self, after_index: int, timeout_s: float = 60.0) -> Iterator[str]:
        """What was settled above `after_index`, as lines of JSON."""
        request = control_pb2.SinceRequest(after_index=after_index)
        with _told(self.endpoint):
            for chunk in self._stub.Since(request, timeout=timeout_s):
                yield from chunk.lines


class StatusPoll:
    """Asks nodes how they are again and again, over connections that stay open: to open one takes
    ten times as long as to ask."""

    def __init__(self, endpoints: Mapping[str, Endpoint]) -> None:
        self._endpoints = endpoints
        self._open: dict[str, Control] = {}

    def ask(self, timeout_s: float, names: Iterable[str] = ()) -> dict[str, NodeStatus | None]:
        """The statuses of these nodes, or of all, at the same moment; None for the silent ones."""
        calls = {}
        for name in names or self._endpoints:
            if name not in self._open:
                self._open[name] = Control(self._endpoints[name])
            calls[name] = self._open[name].begin_status(timeout_s)
        return {name: self._answer(name, call) for name, call in calls.items()}

    def wall_ms(self, name: str) -> int | None:
        """A node's wall clock, read over the connection that `ask` opened: a node whose clock is
        wrong may reject new TLS connections. None if it does not respond."""
        if name not in self._open:
            self._open[name] = Control(self._endpoints[name])
        try:
            return int(self._open[name].begin_status(1.0).result().wall_ms)
        except grpc.RpcError:
            return None

    def _answer(self, name: str, call: Any) -> NodeStatus | None:
        try:
            return node_status(call.result())
        except grpc.RpcError:
            if call.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                # TCP may wait for long before it tries a healed way again.
                self._open.pop(name).close()
            return None

    def close(self) -> None:
        """Close the connections; the next question opens new ones."""
        while self._open:
            self._open.popitem()[1].close()


def leader_of(statuses: Mapping[str, NodeStatus | None]) -> NodeStatus | None:
    """The node that says that it leads and serves; of several, the one of the highest epoch."""
    found = [each for each in statuses.values() if each and each.role == "leader" and each.serving]
    return max(found, key=lambda status: status.epoch, default=None)


@contextmanager
def _told(endpoint: Endpoint) -> Iterator[None]:
    """What a call to `endpoint` fails with becomes a `ControlError`."""
    try:
        yield
    except grpc.RpcError as problem:
        if isinstance(problem, grpc.Call):
            raise ControlError(endpoint, problem.code(), problem.details() or "") from problem
        raise ControlError(endpoint, grpc.StatusCode.UNKNOWN, str(problem)) from problem
