"""An in-memory settlement API on real gRPC ports, with scriptable failures.

It keeps no accounts and approves nearly everything, because it exists to test clients.
"""

import socket
import time
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

import grpc
from click.testing import CliRunner, Result

from kessai import main
from kessai_wire import settlement_pb2 as pb
from kessai_wire import settlement_pb2_grpc as stubs
from loadtest.client import history_file
from loadtest.client.history import History
from loadtest.client.request import derive_key
from loadtest.client.services import DECLINE_ENDINGS
from node.api import errors
from node.engine import NotLeader
from node.ledger.admission import Refusal, RefusalKind
from node.ledger.apply import approval_code
from node.ledger.validation import FieldProblem
from tests.waiting import until


@dataclass
class FakeSettlementApi:
    """Several nodes that share one ledger. `leader` is the leader's index, or None.

    `drop_responses`: how many responses to lose after settling. `silent`: the nodes that never
    respond. `relays`: whether a follower relays a request to the leader when the caller asks.
    """

    node_count: int = 3
    leader: int | None = 0
    relays: bool = False
    lists_nodes: bool = False
    cluster_id: str = ""
    drop_responses: int = 0
    silent: set[int] = field(default_factory=set)
    received: list[tuple[int, str]] = field(default_factory=list)
    relayed: list[tuple[int, str]] = field(default_factory=list)
    ledger: dict[str, pb.SettleReply] = field(default_factory=dict)
    nonces: list[int] = field(default_factory=list)
    contents: dict[str, bytes] = field(default_factory=dict)
    endpoints: tuple[str, ...] = ()
    _bound: tuple[str, ...] = ()  # a test may replace the `endpoints` that the nodes advertise
    _servers: list[grpc.Server] = field(default_factory=list)
    _held_ports: list[socket.socket] = field(default_factory=list)

    def __enter__(self) -> FakeSettlementApi:
        endpoints = []
        for node_index in range(self.node_count):
            server = grpc.server(
                futures.ThreadPoolExecutor(max_workers=16), options=(("grpc.so_reuseport", 0),)
            )
            stubs.add_SettlementServicer_to_server(_FakeNode(self, node_index), server)
            endpoints.append(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
            server.start()
            self._servers.append(server)
        self.endpoints = self._bound = tuple(endpoints)
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.stop(None).wait()
        for holder in self._held_ports:
            holder.close()

    def stop(self, node_index):
        """Stop a node, and keep its port bound, so that it refuses connections from now on.

        The kernel could otherwise give the port to another test's server.
        """
        self._servers[node_index].stop(None).wait()
        holder = socket.socket()
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # connections in TIME_WAIT
        self._held_ports.append(holder)
        until(lambda: _try_bind(holder, self._bound[node_index]), "its listener has closed")

    def drain(self, node_index, grace_s):
        """Start to stop a node, which may finish its calls in flight for `grace_s`."""
        self._servers[node_index].stop(grace_s)

    def write_topology(self, folder: Path) -> Path:
        """Write a topology file that lists these nodes, and return its path."""
        nodes = "".join(
            f'[[sites.nodes]]\nname = "a{number}"\nterminals = "{endpoint}"\n'
            f'peers = "127.0.0.1:1768{number}"\nmetrics = "127.0.0.1:1769{number}"\n'
            for number, endpoint in enumerate(self.endpoints, start=1)
        )
        path = folder / "fake.toml"
        path.write_text(
            'cluster = "fake"\ntls = "off"\nactive_site = "a"\ncopies_min = 1\n'
            f'[[sites]]\nname = "a"\n{nodes}'
            '[[etcd]]\nname = "e1"\nplace = "a"\n'
            'client = "127.0.0.1:17698"\npeers = "127.0.0.1:17699"\n'
        )
        return path

    def settle(self, node_index: int, key: str, content: bytes, token: str = "") -> pb.SettleReply:
        """Settle a key at one node, or replay its earlier response."""
        self.received.append((node_index, key))
        if node_index in self.silent:
            time.sleep(1.0)
            raise ConnectionResetError
        if node_index != self.leader:
            hint = self.endpoints[self.leader] if self.leader is not None else ""
            raise errors.Refused(errors.rejection_for_engine_error(NotLeader(hint)))
        if key in self.ledger and self.contents[key] != content:
            reused = Refusal(RefusalKind.KEY_REUSED, "", "key reused")
            raise errors.Refused(errors.rejection_for_refusal(reused))
        return self.respond(key, content, token)

    def respond(self, key: str, content: bytes, token: str = "") -> pb.SettleReply:
        replayed = key in self.ledger
        if not replayed:
            self._store(key, content, declined=token.endswith(DECLINE_ENDINGS))
        if self.drop_responses > 0:
            self.drop_responses -= 1
            raise ConnectionResetError
        reply = pb.SettleReply()
        reply.CopyFrom(self.ledger[key])
        reply.replayed = replayed
        return reply

    def _store(self, key: str, content: bytes, *, declined: bool) -> None:
        index = len(self.ledger) + 1
        self.ledger[key] = pb.SettleReply(
            idempotency_key=key,
            outcome=pb.OUTCOME_DECLINED if declined else pb.OUTCOME_APPROVED,
            response_code="51" if declined else "00",
            rrn=f"{index:012d}",
            approval_code="" if declined else approval_code(index, 0),
            state=pb.TRANSACTION_STATE_CAPTURED,
            settled_at_ms=1_700_000_000_000 + index,
            index=index,
        )
        self.contents[key] = content


class CliHarness:
    """Runs `kessai` commands against the fake API, with their state below `home`."""

    def __init__(self, fake_api: FakeSettlementApi, home: Path) -> None:
        self.api = fake_api
        self.home = home
        self.topology = str(fake_api.write_topology(home))

    def run(self, command: str, *arguments: str) -> Result:
        usual = ["--no-verify"] if command == "load" else []  # the fake has no ledger to export
        command_line = [command, "--topology", self.topology, *usual, *arguments]
        return CliRunner().invoke(main, command_line, catch_exceptions=False)

    def histories(self) -> list[History]:
        """Return the histories of all load tests so far, in order, one per process."""
        found = sorted(self.home.glob("load/*/history-load*.ndjson"))
        return [history_file.read([each]) for each in found]


class _FakeNode(stubs.SettlementServicer):
    def __init__(self, fake_api: FakeSettlementApi, node_index: int) -> None:
        self._api = fake_api
        self._node_index = node_index

    def Settle(self, request: pb.SettleRequest, context: grpc.ServicerContext) -> pb.SettleReply:
        if request.amount_minor < 0:
            _refuse(
                context,
                errors.rejection_for_fields([FieldProblem("amount_minor", "must be above 0")]),
            )
        key = derive_key(
            request.terminal_id, request.business_date, request.stan, int(request.type)
        )
        self._api.nonces.append(request.nonce)
        request.ClearField("nonce")  # as a node of an earlier release ignores it
        return self._settle(key, request.SerializeToString(), context, request.card_token)

    def Close(self, request: pb.CloseRequest, context: grpc.ServicerContext) -> pb.CloseReply:
        key = f"{request.terminal_id}.{request.business_date:08d}.{request.stan:06d}.0500"
        return pb.CloseReply(reply=self._settle(key, request.SerializeToString(), context))

    def Inquire(self, request: pb.InquireRequest, context: grpc.ServicerContext) -> pb.InquireReply:
        reply = self._api.ledger.get(request.idempotency_key)
        return pb.InquireReply(
            found=reply is not None, reply=reply, state_now=reply and reply.state
        )

    def ListNodes(self, request, context):
        if not self._api.lists_nodes:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        nodes = [{"endpoint": each} for each in self._api.endpoints]
        return pb.ListNodesReply(nodes=nodes, cluster_id=self._api.cluster_id)

    def Interim(self, request: pb.InterimRequest, context: grpc.ServicerContext) -> pb.InterimReply:
        return pb.InterimReply()

    def _settle(
        self, key: str, content: bytes, context: grpc.ServicerContext, token: str = ""
    ) -> pb.SettleReply:
        node_index = self._node_index
        wants_relay = ("kessai-relay", "1") in [
            tuple(each) for each in context.invocation_metadata()
        ]
        fake_api = self._api
        if (
            wants_relay
            and fake_api.relays
            and fake_api.leader is not None
            and node_index not in fake_api.silent
        ):
            fake_api.relayed.append((node_index, key))
            return fake_api.respond(key, content, token)
        try:
            return fake_api.settle(node_index, key, content, token)
        except errors.Refused as refused:
            _refuse(context, refused.rejection)
        except ConnectionResetError:
            context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")


def _try_bind(holder: socket.socket, endpoint: str) -> bool:
    host, _, port = endpoint.rpartition(":")
    try:
        holder.bind((host, int(port)))
    except OSError:
        return False
    return True


def _refuse(context: grpc.ServicerContext, rejection: errors.Rejection) -> NoReturn:
    """Abort the call with the status details that a real node sends."""
    details = ((errors.DETAILS_KEY, errors.status_details(rejection)),)
    context.set_trailing_metadata(details)
    context.abort(rejection.code, rejection.message)
