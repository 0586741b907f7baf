"""Scriptable fake control services: replicas to audit, and two sites to switch between."""

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NoReturn
from unittest.mock import patch

import grpc
import msgspec

from coordinator.configuration import Configuration, ReplicaId
from coordinator.event_log import read_events
from coordinator.records import EventRecord, Keys, LeaderRecord
from coordinator.runtime.clocks import wall_ms
from deploy.clusters.cluster_status import EtcdRecords, read, with_etcd
from deploy.operations import site_switch
from deploy.topology import PLAIN, Endpoint, Node, Site, Topology
from kessai_wire import control_pb2 as pb
from kessai_wire import control_pb2_grpc
from node.ledger.commands import newest_format
from tests.etcd_cluster import EtcdCluster


@dataclass(eq=False)
class FakeReplica(control_pb2_grpc.ControlServicer):
    """`rate` is in entries a second; `stop_at` is where it stands still for good.

    `fork_at`: from this index on its log is another one. `problem` is what its own audit finds.
    `freezes`: once asked for an audit, it never answers anything again.
    """

    name: str
    applied: int = 40
    rate: float = 0.0
    stop_at: int = 1 << 60
    fork_at: int = 1 << 60
    problem: str = ""
    freezes: bool = False

    def __post_init__(self) -> None:
        self._since = time.monotonic()
        self._frozen = threading.Event()

    def _now(self) -> int:
        passed = int((time.monotonic() - self._since) * self.rate)
        return min(self.stop_at, self.applied + passed)

    def Status(self, request: pb.StatusRequest, context: grpc.ServicerContext) -> pb.NodeStatus:
        self._stay_frozen(context)
        return pb.NodeStatus(node=self.name, applied_index=self._now(), audit_progress="full 37%")

    def Audit(self, request: pb.AuditRequest, context: grpc.ServicerContext) -> pb.AuditReply:
        """A later index is waited for, a passed one refused."""
        if self.freezes:
            self._frozen.set()
        self._stay_frozen(context)
        while self._now() < request.at_index:
            if not context.is_active():
                context.abort(grpc.StatusCode.CANCELLED, "no longer wanted")
            time.sleep(0.001)
        # A real replica stops at every index; this one is seen only now and then.
        if self.rate == 0 and self._now() > request.at_index:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "that index has passed")
        history = "other" if request.at_index >= self.fork_at else "same"
        return pb.AuditReply(
            node=self.name,
            index=request.at_index,
            chain_hash=f"{history} log at {request.at_index}".encode(),
            ledger_digest=f"{history} ledger at {request.at_index}".encode(),
            totals_json="{}",
            records=request.at_index,
            problem=self.problem,
            incremental=request.incremental,
        )

    def _stay_frozen(self, context: grpc.ServicerContext) -> None:
        """Like a paused process: the caller waits until it gives up."""
        while self._frozen.is_set() and context.is_active():
            time.sleep(0.01)


def going_away(context: grpc.ServicerContext) -> NoReturn:
    context.abort(grpc.StatusCode.UNAVAILABLE, "going away")


@dataclass(eq=False)
class FakeNode(control_pb2_grpc.ControlServicer):
    """A node of two sites. `says` is its status; what it is asked is kept in `asked`.

    `fenced` is its answer to a fence (None: it does not answer), `holds` its records as lines;
    `on_switch` may change what nodes say, and answers; `on_fence` is told the number of each fence.
    """

    says: pb.NodeStatus
    fenced: pb.FenceReply | None = None
    holds: tuple[str, ...] = ()
    on_switch: Callable[[str], pb.MoveReply] | None = None
    on_fence: Callable[[int], None] = lambda count: None
    asked: list[object] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.says.node

    def Status(self, request: pb.StatusRequest, context: grpc.ServicerContext) -> pb.NodeStatus:
        reply = pb.NodeStatus(wall_ms=wall_ms(), log_format_max=newest_format())
        reply.MergeFrom(self.says)
        return reply

    def SwitchSite(
        self, request: pb.SwitchSiteRequest, context: grpc.ServicerContext
    ) -> pb.MoveReply:
        self.asked.append(request.site)
        return self.on_switch(request.site) if self.on_switch else going_away(context)

    def Fence(self, request: pb.FenceRequest, context: grpc.ServicerContext) -> pb.FenceReply:
        self.asked.append(request.epoch)
        if self.fenced is None:
            going_away(context)
        self.on_fence(len(self.asked))
        return self.fenced

    def FinishUpgrade(
        self, request: pb.FinishUpgradeRequest, context: grpc.ServicerContext
    ) -> pb.FinishUpgradeReply:
        """Refused at first."""
        refused = "" if "upgrade" in self.asked else "a2 is away"
        self.asked.append("upgrade")
        return pb.FinishUpgradeReply(log_format=1 if refused else 2, refused=refused)

    def Since(
        self, request: pb.SinceRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.ExportChunk]:
        above = [line for line in self.holds if json.loads(line)["index"] > request.after_index]
        yield pb.ExportChunk(lines=above)


@contextmanager
def serving(*replicas: FakeReplica | FakeNode) -> Iterator[dict[str, Endpoint]]:
    """Serve the fakes over gRPC, and yield their endpoints by name."""
    servers = []
    endpoints: dict[str, Endpoint] = {}
    for replica in replicas:
        server = grpc.server(ThreadPoolExecutor(4), options=[("grpc.so_reuseport", 0)])
        control_pb2_grpc.add_ControlServicer_to_server(replica, server)
        port = server.add_insecure_port("127.0.0.1:0")
        endpoints[replica.name] = Endpoint(f"127.0.0.1:{port}")
        server.start()
        servers.append(server)
    try:
        yield endpoints
    finally:
        for server in servers:
            server.stop(0).wait()


# --- six nodes in two sites on a real etcd, to switch between -------------------------------------

NAMES = ("a1", "a2", "a3", "b1", "b2", "b3")
_clusters = itertools.count(1)


def status(name: str, *, leads: bool = False, active: str = "a") -> pb.NodeStatus:
    return pb.NodeStatus(
        node=name,
        disk_id=f"d{name}",
        site=name[0],
        role="leader" if leads else "follower",
        serving=leads,
        epoch=5,
        active_site=active,
        copies_min=2,
        commit_index=40,
        mode="in sync",
    )


def fence(name: str, *, index: int) -> pb.FenceReply:
    """A reply that accepts the fence."""
    return pb.FenceReply(
        promised=True, last_epoch=5, last_index=index, commit_index=index, disk_id=f"d{name}"
    )


def record(index: int, outcome: int = 1, **more: object) -> str:
    """A settlement of 100 yen."""
    fields = {"kind": "record", "key": f"k{index}", "index": index, "outcome": outcome}
    return json.dumps({**fields, "amount_minor": 100, **more})


@dataclass
class FakeSites:
    """Fake nodes by name, their topology, and the messages reported to the operator."""

    nodes: dict[str, FakeNode]
    topology: Topology
    said: list[str] = field(default_factory=list)

    def written(self) -> EtcdRecords:
        return read(self.topology)

    def active_site(self) -> str:
        configuration = self.written().configuration
        assert configuration is not None
        return configuration.active_site

    def events(self) -> list[EventRecord]:
        return with_etcd(self.topology, lambda etcd: read_events(etcd, self.topology.cluster))

    def take_key(self, name: str) -> None:
        """The node wins the leader key, whoever has it."""
        record = LeaderRecord(name, f"d{name}", name[0], "", "nonce").to_json()
        key = Keys(self.topology.cluster).leader
        with_etcd(self.topology, lambda etcd: etcd.put(key, record))

    def leads(self, name: str, epoch: int) -> None:
        """Another node leads from now on, in an active site of its own."""
        for node in self.nodes.values():
            node.says = status(node.name, leads=node.name == name, active=name[0])
            node.says.epoch = epoch


@contextmanager
def two_sites(
    etcd: EtcdCluster,
    make: Callable[[str], FakeNode] = lambda name: FakeNode(status(name, leads=name == "a1")),
    *,
    silent: tuple[str, ...] = (),
    standby: tuple[str, ...] = ("b1", "b2", "b3"),
) -> Iterator[FakeSites]:
    """`silent` nodes are unreachable; `standby` lists the in-sync replicas of site b."""
    nodes = {name: make(name) for name in NAMES}
    # Fakes on a busy machine may take long to answer; nobody is to think that no leader is there.
    patience_s = 2.0 if silent else 60.0
    with (
        patch.object(site_switch, "LEADER_GRACE_S", patience_s),
        serving(*(node for name, node in nodes.items() if name not in silent)) as endpoints,
    ):
        # Where nobody listens any more: port 1 of loopback.
        at = {name: str(endpoints.get(name, "127.0.0.1:1")) for name in NAMES}
        topology = Topology(
            cluster=f"fakes{next(_clusters)}",
            tls=PLAIN,
            active_site="a",
            copies_min=2,
            sites=tuple(
                Site(site, tuple(Node(n, at[n], at[n], at[n]) for n in NAMES if n[0] == site))
                for site in ("a", "b")
            ),
            etcd=tuple(
                msgspec.structs.replace(member, place=place)
                for member, place in zip(etcd.members, ("a", "b", "witness"), strict=True)
            ),
        )
        configuration = Configuration(
            "c1",
            "a",
            {
                "a": frozenset(ReplicaId(n, f"d{n}") for n in ("a1", "a2", "a3")),
                "b": frozenset(ReplicaId(n, f"d{n}") for n in standby),
            },
            2,
        )
        key = Keys(topology.cluster).configuration
        with_etcd(topology, lambda etcd: etcd.put(key, configuration.to_json()))
        yield FakeSites(nodes, topology)
