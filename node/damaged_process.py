"""Runs in place of a node whose data was found damaged at startup.

It takes no part in replication and does not open the payment port. It only reports the damage on
the control and metrics ports and in the event log, and waits for a rebuild.
"""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from coordinator.clocks import wall_ms
from coordinator.etcd import EtcdClient
from coordinator.event_log import EventRecorder
from coordinator.records import Keys
from coordinator.revocations import REVOKED_FILE, Revocations
from coordinator.structured_log import StructuredLog, print_error
from coordinator.tls import CertificateError, Credentials
from coordinator.watch import Watcher
from kessai_wire.control_pb2 import NodeStatus, StatusRequest
from node.api import control, http
from node.api.access import Access
from node.api.errors import REASONS, refuse, rejection_for_engine_error
from node.api.health import Health
from node.api.server import ListenError, build_server, deserializer, listen
from node.certificate_expiry import ExpiryMonitor
from node.engine import StorageDown
from node.host_monitor import HostMonitor
from node.ledger.commands import newest_format
from node.metrics import DiskMetrics, Metrics
from node.process import REBUILD
from node.rebuild.files import read_identity
from node.rebuild.rebuilder import Rebuilder
from node.serving import ALIVE_S, touch_alive
from node.settings import Settings
from node.status import add_damage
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
        self._host = HostMonitor(settings, settings_file)
        self._settings = settings
        self._tls = tls
        self._damage = f"storage failed: {DAMAGED}: {problem}"
        self._disk = read_identity(Path(settings.folder))
        self._log = StructuredLog("node", settings.node)
        self._expiry = ExpiryMonitor(tls) if tls else None

    async def run(self) -> int:
        """Serve only status and metrics until a stop or a rebuild; return the exit code."""
        settings, tls = self._settings, self._tls
        stopping = asyncio.Event()
        for signum in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signum, stopping.set)
        keys, deadline_ms = Keys(settings.cluster), settings.timings.etcd_deadline_ms
        etcd = EtcdClient(settings.etcd, deadline_ms, tls, settings.external_etcd)
        self._events = EventRecorder(etcd, keys, settings.node, settings.site, wall_ms)
        self._rebuilder = Rebuilder(settings, etcd, self._log_event)
        self._log_event("halted", self._damage)
        background = [
            self._events.run(),
            etcd.run_health_checks(),
            self._keep_alive(),
            self._host.run(),
        ]
        tasks: list[asyncio.Task[object]] = [asyncio.create_task(each) for each in background]
        server = None
        try:
            if tls is not None:
                path = Path(settings.folder) / REVOKED_FILE
                revocations = Revocations(keys.revoked, path, tls.revoke)
                watcher = Watcher(etcd, keys.prefix, revocations.deliver, deadline_ms)
                tasks.append(asyncio.create_task(watcher.run()))
            server = await self._serve()
            rebuilding = asyncio.create_task(self._rebuilder.acquire(self._disk, self._damage))
            tasks += [rebuilding, asyncio.create_task(stopping.wait())]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        except (CertificateError, ListenError, OSError) as problem:
            print_error(f"refused to start: {problem}")
            return 2
        finally:
            await self._events.flush()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if server is not None:
                await server.stop(0.2)
            await etcd.close()
        self._log.write("stopped", "")
        return 0 if stopping.is_set() else REBUILD

    async def _serve(self) -> grpc.aio.Server:
        """Open the metrics and control ports. Raises `ListenError` or `OSError`."""
        settings, tls = self._settings, self._tls
        metrics = Metrics(
            self._build_status, lambda: (0, 0.0), etcd_reachable=None, reasons=REASONS
        )
        disk = DiskMetrics(settings.folder)
        http.serve(
            metrics, self._build_status, settings.addresses_to_bind(settings.metrics)[0], tls, disk
        )
        server = build_server(
            [],
            services=[control.SERVICE],
            health=Health({control.SERVICE: lambda: True}),
            message_bytes=settings.limits.message_bytes,
            access=Access(tls) if tls else None,
        )
        server.add_generic_rpc_handlers((self._status_handler(), _Unavailable(self._damage)))
        for address in settings.addresses_to_bind(settings.peers):
            listen(server, address, tls.server() if tls else None)
        await server.start()
        return server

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
        self._host.add_to(status)
        add_damage(status, self._damage, self._rebuilder.state)
        if self._expiry is not None:
            self._expiry.add_to(status)
        return status

    def _log_event(self, kind: str, detail: str) -> None:
        """Write an event to the node's log and to the cluster's event log in etcd."""
        self._log.write(kind, detail)
        self._events.record(kind, detail)

    async def _keep_alive(self) -> None:
        """Touch the liveness file, so that the damaged node is not restarted in vain."""
        while True:
            await touch_alive(self._settings)
            await asyncio.sleep(ALIVE_S)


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
