"""Starts and stops a node on PostgreSQL. It uses etcd only for revocations and events."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from coordinator.certificate_changes import log_certificate_changes
from coordinator.clocks import wall_ms
from coordinator.etcd import EtcdClient
from coordinator.event_log import EventRecorder
from coordinator.keyvalue import EtcdRequestError, Get
from coordinator.records import Keys
from coordinator.revocations import REVOKED_FILE, Revocations
from coordinator.structured_log import StructuredLog, print_error
from coordinator.tls import CertificateError, Credentials
from coordinator.watch import Watcher
from kessai_wire.control_pb2 import NodeStatus
from node.acquirers.connection import connect_to_acquirer
from node.acquirers.front import AcquirerFront
from node.api import http, sales
from node.api.access import Access
from node.api.errors import REASONS
from node.api.server import ListenError
from node.certificate_expiry import ExpiryMonitor
from node.first_payment import FirstPaymentReporter
from node.host_monitor import HostMonitor
from node.metrics import Metrics
from node.postgres.errors import DatabaseError
from node.postgres.ledger import PostgresLedger
from node.postgres.sales import open_day
from node.serving import ALIVE_S, make_servers, report_overload, touch_alive
from node.settings import Postgres, Settings
from node.stages import StageRecorder

DRAIN_S: Final = 1.0
"""How long calls in flight may take to finish at shutdown."""

ETCD_CHECK_S: Final = 5.0


class PostgresNode:
    """A running node. It keeps running without the database, and reports why it cannot serve."""

    def __init__(
        self,
        settings: Settings,
        database: Postgres,
        tls: Credentials | None,
        settings_file: Path | None = None,
    ) -> None:
        self._host = HostMonitor(settings, settings_file)
        self._expiry = ExpiryMonitor(tls) if tls else None
        self._settings = settings
        self._database = database
        self._tls = tls
        self._keys = Keys(settings.cluster)
        self._log = StructuredLog("node", settings.node)
        self._first_payment = FirstPaymentReporter(self._log.write)
        self._cleanup = AsyncExitStack()
        self._tasks: list[asyncio.Task[object]] = []
        self._recorder: EventRecorder | None = None
        self._etcd_reachable = False

    async def run(self) -> int:
        """Run a node on the PostgreSQL engine until SIGTERM or SIGINT; return the exit code."""
        stopping = asyncio.Event()
        for signum in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signum, stopping.set)
        async with self._cleanup:
            try:
                await self._start()
            except (CertificateError, DatabaseError, ListenError, OSError) as problem:
                print_error(f"refused to start: {problem}")
                return 2
            self._spawn(stopping.wait())
            done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # a background task ends only by failing
        self._log.write("stopped", "")
        return 0

    async def _start(self) -> None:
        """Start the engine, the servers and the background tasks."""
        settings, tls = self._settings, self._tls
        engine = PostgresLedger(settings, self._database, self._log_event)
        await asyncio.to_thread(Path(settings.folder).mkdir, 0o700, parents=True, exist_ok=True)
        self._connect_etcd()
        metrics = Metrics(
            engine.status,
            lambda: (0, 0.0),
            etcd_reachable=lambda: self._etcd_reachable,
            reasons=REASONS,
            queued=lambda: len(engine.admission) + engine.committer.queued,
            engine_metrics=engine.metrics.collect,
            acquirers=[each.name for each in settings.acquirers],
        )
        engine.committer.on_batch = metrics.record_batch
        engine.waits = metrics.latency_bucket_counts
        engine.committer.on_answers = self._first_payment.observe_commit
        if settings.limits.stage_timing:
            engine.stages = StageRecorder(settings.node, metrics.stages)
        self._acquirers = acquirers = AcquirerFront(
            engine,
            settings.acquirers,
            connect_to_acquirer,
            log=self._log_event,
            clock_ms=wall_ms,
            is_serving=lambda: not engine.committer.problem,
            is_shared=True,
        )
        acquirers.authoriser.on_response_time = metrics.record_acquirer_response
        engine.extend_status = self._extend_status
        self._spawn(self._host.run())
        self._spawn(engine.committer.run())
        self._cleanup.callback(engine.outbox_finder.close)
        self._spawn(acquirers.run())  # without acquirers, it reports what a removed one has left
        access_checks = (Access(tls, settings.gateways), Access(tls)) if tls else (None, None)
        handlers = [
            sales.build_handler(partial(open_day, self._database.dsn), (DatabaseError,), tls)
        ]
        for server in make_servers(
            settings,
            engine,
            metrics,
            None,
            tls,
            access_checks,
            handlers,
            stages=engine.stages,
            payments=acquirers if settings.acquirers else None,
        ):
            await server.start()
            self._cleanup.push_async_callback(server.stop, DRAIN_S)
        http.serve(metrics, engine.status, settings.addresses_to_bind(settings.metrics)[0], tls)
        self._spawn(report_overload(engine.admission, self._log_event))
        self._spawn(self._publish_liveness())
        self._spawn(log_certificate_changes(tls, self._log.write))
        self._log.write("started", "PostgreSQL engine")

    def _extend_status(self, status: NodeStatus) -> None:
        """Add the details of the host and the certificates to the status."""
        self._host.add_to(status)
        self._acquirers.add_to(status)
        if self._expiry is not None:
            self._expiry.add_to(status)

    def _connect_etcd(self) -> None:
        """Connect to etcd, if configured, to log events and watch for revoked certificates.

        The revocations saved on disk are applied first, even without etcd.
        """
        settings, prefix, revocations = self._settings, self._keys.revoked, None
        if self._tls is not None:
            path = Path(settings.folder) / REVOKED_FILE
            revocations = Revocations(prefix, path, self._tls.revoke)
        if not settings.etcd:
            return
        deadline_ms = settings.timings.etcd_deadline_ms
        etcd = EtcdClient(settings.etcd, deadline_ms, self._tls, settings.external_etcd)
        self._cleanup.push_async_callback(etcd.close)
        self._recorder = EventRecorder(etcd, self._keys, settings.node, settings.site, wall_ms)
        for work in (
            etcd.run_health_checks(),
            self._recorder.run(),
            self._poll_etcd_reachability(etcd),
        ):
            self._spawn(work)
        if revocations is not None:
            self._spawn(Watcher(etcd, prefix, revocations.deliver, deadline_ms).run())
        self._cleanup.push_async_callback(self._recorder.flush)

    def _log_event(self, kind: str, detail: str) -> None:
        """Write an event to the node's log and, once connected, to the event log in etcd."""
        self._log.write(kind, detail)
        self._first_payment.observe_event(kind)
        if self._recorder is not None:
            self._recorder.record(kind, detail)

    async def _poll_etcd_reachability(self, etcd: EtcdClient) -> None:
        """Read from etcd periodically, and record whether it responded."""
        while True:
            try:
                await etcd.transact((), (Get(self._keys.revoked),))
                self._etcd_reachable = True
            except EtcdRequestError:
                self._etcd_reachable = False
            await asyncio.sleep(ETCD_CHECK_S)

    async def _publish_liveness(self) -> None:
        """Touch the liveness file periodically."""
        while True:
            await touch_alive(self._settings)
            await asyncio.sleep(ALIVE_S)

    def _spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Start a background task, which is cancelled in reverse start order at shutdown."""
        task = asyncio.create_task(work)
        self._tasks.append(task)
        self._cleanup.push_async_callback(asyncio.wait, [task])
        self._cleanup.callback(task.cancel)
