"""Runs in place of a node whose data was found damaged at startup.

It takes no part in replication and does not open the payment port. It only reports the damage on
the control and metrics ports and in the event log, and waits for a rebuild.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.connections import Credentials
from kessai_wire.control_pb2 import NodeStatus, StatusRequest
from node.api import control
from node.api.errors import REASONS, refuse, rejection_for_engine_error
from node.api.server import deserializer
from node.embedded.status import add_damage
from node.engine import StorageDown
from node.ledger.commands import newest_format
from node.metrics import DiskMetrics, Metrics
from node.rebuild.files import read_identity
from node.rebuild.rebuilder import Rebuilder
from node.serving import REBUILD, NodeRuntime
from node.settings import Settings
from node.storage import DAMAGED, StoreCorrupt


class DamagedNode:
    """A node that is halted from its start, because its store cannot be opened."""

    def __init__(
        self,
        settings: Settings,
        problem: StoreCorrupt,
        tls: Credentials | None,
        settings_file: Path | None = None,
    ) -> None:
        self._runtime = NodeRuntime(settings, tls, settings_file)
        self._settings = settings
        self._damage = f"storage failed: {DAMAGED}: {problem}"
        self._disk = read_identity(Path(settings.folder))

    async def run(self) -> int:
        """Serve only status and metrics until a stop or a rebuild; return the exit code."""
        return await self._runtime.run(self._start, self._runtime.supervise_tasks)

    async def _start(self) -> None:
        """Report the damage, open the metrics and control ports, and start waiting to rebuild."""
        runtime, settings = self._runtime, self._settings
        etcd = runtime.connect_etcd()
        self._rebuilder = Rebuilder(settings, etcd, runtime.log_event)
        runtime.start_event_log(etcd)
        runtime.log_event("halted", self._damage)
        runtime.spawn(runtime.keep_alive())  # or the damaged node would be restarted in vain
        runtime.load_revocations()
        runtime.watch_revocations(etcd)
        metrics = Metrics(
            self._build_status, lambda: (0, 0.0), etcd_reachable=None, reasons=REASONS
        )
        runtime.serve_metrics(metrics, self._build_status, DiskMetrics(settings.folder))
        server = runtime.bind_control_server([])
        server.add_generic_rpc_handlers((self._status_handler(), _Unavailable(self._damage)))
        await server.start()
        runtime.cleanup.push_async_callback(server.stop, 0.2)
        runtime.spawn(self._rebuild_when_permitted())

    async def _rebuild_when_permitted(self) -> None:
        """Wait for permission to rebuild, then stop the node to do so, unless it is stopping."""
        await self._rebuilder.acquire(self._disk, self._damage)
        if not self._runtime.stopping.is_set():
            self._runtime.request_stop(REBUILD)

    def _status_handler(self) -> grpc.GenericRpcHandler:
        """Build a Control handler that serves only `Status`."""

        async def handle_status(request: object, context: object) -> NodeStatus:
            """Handle the `Control.Status` RPC: report this node as halted and damaged."""
            return self._build_status()

        method: grpc.RpcMethodHandler[Any, Any] = grpc.unary_unary_rpc_method_handler(
            handle_status, deserializer(StatusRequest), NodeStatus.SerializeToString
        )
        return grpc.method_handlers_generic_handler(control.SERVICE, {"Status": method})

    def _build_status(self) -> NodeStatus:
        """Build the status of a halted node, with its damage and the state of its rebuild."""
        status = NodeStatus(
            node=self._settings.node,
            disk_id=self._disk.disk_id,
            site=self._settings.site,
            role="halted",
            cluster_id=self._disk.cluster_id,
            log_format_max=newest_format(),
            wall_ms=wall_ms(),
        )
        self._runtime.add_to(status)
        add_damage(status, self._damage, self._rebuilder.state)
        return status


class _Unavailable(grpc.GenericRpcHandler):
    """Fails every RPC with the status of a node whose storage has failed."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that rejects any method with `StorageDown`."""

        async def reject_as_storage_down(
            request: bytes, context: grpc.aio.ServicerContext[Any, Any]
        ) -> None:
            """Abort an RPC with the error that this node's storage is down."""
            await refuse(context, rejection_for_engine_error(StorageDown(self._reason)))

        return grpc.unary_unary_rpc_method_handler(reject_as_storage_down)
