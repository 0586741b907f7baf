"""Assembles, starts and stops the components of a node.

On SIGTERM or SIGINT the node hands over leadership, then closes them in reverse order.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc.aio

from coordinator.certificate_changes import log_certificate_changes
from coordinator.clocks import steady_ms, wall_ms
from coordinator.configuration import ReplicaId
from coordinator.election_messages import ConfigurationSeen, ElectionEvent
from coordinator.etcd import EtcdClient
from coordinator.keyvalue import UnsupportedVersion
from coordinator.records import Keys, NodeRecord
from coordinator.revocations import REVOKED_FILE, Revocations
from coordinator.session import Session
from coordinator.settings import path_addresses
from coordinator.structured_log import StructuredLog, print_error
from coordinator.tls import CertificateError, Credentials
from kessai_wire.control_pb2 import NodeStatus, RejectedPeer
from node.acquirers.connection import connect_to_acquirer
from node.acquirers.front import AcquirerFront
from node.api import http, sales
from node.api.access import Access
from node.api.backup import BackupHandler
from node.api.errors import REASONS
from node.api.forwarding import Relay
from node.api.server import ListenError
from node.certificate_expiry import ExpiryMonitor
from node.cpu_pressure import CpuPacer
from node.driver import Progress
from node.first_payment import FirstPaymentReporter
from node.host_monitor import HostMonitor
from node.ledger.commands import newest_format
from node.metrics import DiskMetrics, Metrics
from node.peer_addresses import watch_peer_addresses
from node.rebuild.files import save_identity
from node.rebuild.policy import READY, DiskIdentity
from node.rebuild.rebuilder import Rebuilder
from node.replication.interface import Event, PeerRefused
from node.replication.messages import Offer
from node.replication.replica import Halted
from node.serving import ALIVE_S, make_servers, report_overload, touch_alive
from node.settings import Peer, Settings
from node.stages import LogTimer, StageRecorder
from node.status import add_damage
from node.storage import DAMAGED, Recovered, Store, StoreRefused
from node.storage.sales import READ_ERRORS, SalesReader
from node.transport.handshake import Hello, SnapshotRequest, log_format_error
from node.transport.listener import Listener
from node.transport.peers import PeerLink, Peers
from node.transport.snapshot_transfer import SnapshotSender, fetch
from node.wiring import hand_over, make_engine, make_replica

RECORDED = frozenset(
    {"alarm", "breach", "fenced", "follower", "handover", "in-sync", "rolled-back", "serving"}
    | {"failover", "halted", "overload", "set-change", "snapshot", "switch", "window", "windows"}
    | {"healthy", "peer-rejected", "rebuild", "acquirer"}
)
"""Event kinds that are written to etcd as well as to the node's log."""


_LIVENESS_INTERVALS_PER_RECORD = 5
"""Liveness intervals between updates of the node's record in etcd."""

DISK_FULL = 75
"""Exit code for a full disk (EX_TEMPFAIL in sysexits.h)."""

REBUILD = 65
"""Exit code for damaged data that must be archived now (EX_DATAERR in sysexits.h)."""


class Node:
    """A running node: owns its replica, store, servers, peer connections and etcd session."""

    def __init__(
        self,
        settings: Settings,
        store: Store,
        recovered: Recovered,
        tls: Credentials | None,
        settings_file: Path | None = None,
    ) -> None:
        self._settings_file = settings_file
        self._nodes: list[Settings | Peer] = [settings, *settings.others]
        self._settings = settings
        self._tls = tls
        self._store = store
        self._recovered = recovered
        self._log = StructuredLog("node", settings.node)
        self._first_payment = FirstPaymentReporter(self._log.write)
        self._expiry = ExpiryMonitor(tls) if tls else None
        self._host = HostMonitor(settings, settings_file)
        self._damage = ""
        self._damage_found = asyncio.Event()
        self._configured = asyncio.Event()
        self._me = NodeRecord(
            settings.node,
            recovered.meta.disk_id,
            settings.site,
            settings.terminals,
            settings.peers,
            recovered.end.index,
            READY,
            newest_format(),
            restored=recovered.restored,
        )

    async def run(self) -> int:
        """Start the servers and the replica, run until told to stop, and return the exit code."""
        settings = self._settings
        loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        self._exit_code = 0
        readers = ThreadPoolExecutor(4, thread_name_prefix="reader")
        self._peers = Peers({peer.node: self._make_peer_link(peer) for peer in settings.others})
        replica = make_replica(
            settings,
            self._recovered,
            loop.time() * 1000,
            incarnation=secrets.token_hex(4),
            random=random.SystemRandom().random,
        )
        self._engine = engine = make_engine(
            settings,
            replica,
            self._store,
            self._recovered,
            readers=readers,
            send=self._peers.send,
            on_event=self._on_event,
            log=self._log.write,
            fetch_file=self._fetch_snapshot,
            connected=self._peers.connected,
            clock_ms=wall_ms,
            steady_ms=steady_ms,
            pacer=CpuPacer(is_saturated=lambda: self._engine.admission.is_saturated(loop.time())),
        )
        self._driver = engine.driver
        self._metrics = metrics = Metrics(
            engine.status,
            lambda: (self._store.fsyncs, self._store.fsync_seconds),
            etcd_reachable=lambda: self._session.etcd_reachable,
            reasons=REASONS,
            queued=lambda: len(engine.admission) + engine.batcher.queued,
            acquirers=[each.name for each in settings.acquirers],
        )
        engine.batcher.on_batch = metrics.record_batch
        engine.on_serving = self._on_serving
        engine.waits = metrics.latency_bucket_counts
        engine.batcher.on_answers = self._first_payment.observe_commit
        stages = None
        if settings.limits.stage_timing:
            stages = StageRecorder(settings.node, metrics.stages)
            engine.log_timer = LogTimer(stages, lambda: self._store.fsync_seconds)
        engine.extend_status = self._extend_status
        self._acquirers = acquirers = AcquirerFront(
            engine,
            settings.acquirers,
            connect_to_acquirer,
            log=self._log_event,
            clock_ms=engine.batcher.stamps.next,
            is_serving=engine.is_serving,
        )
        engine.operations.before_transfer = acquirers.authoriser.drain
        acquirers.authoriser.on_response_time = metrics.record_acquirer_response
        self._relay = Relay(settings.limits.waiting_commands, engine.leader_endpoint, self._tls)

        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, self._on_signal)
        etcd = EtcdClient(
            settings.etcd, settings.timings.etcd_deadline_ms, self._tls, settings.external_etcd
        )
        etcd.on_full = lambda reason: self._log.write("etcd-full", reason)
        self._session = session = Session(
            etcd,
            settings.cluster,
            self._me,
            settings.timings.lease_ms,
            settings.timings.etcd_deadline_ms,
            self._on_election,
            incarnation=secrets.token_hex(8),
            clock_ms=wall_ms,
        )
        self._rebuilder = Rebuilder(settings, etcd, self._log_event)
        self._listener = self._make_listener()
        self._listener.rejected.on_new = lambda reason: self._log_event("peer-rejected", reason)
        bytes_s = settings.limits.snapshot_bytes_s
        self._backup = BackupHandler(self._store, engine.status, self._tls, bytes_s)
        servers: tuple[grpc.aio.Server, ...] = ()
        try:
            access_checks = self._access_checks(session)
            handlers = [
                sales.build_handler(SalesReader(self._store).open_day, READ_ERRORS, self._tls)
            ]
            handlers.append(self._backup.handler())
            servers = make_servers(
                settings,
                engine,
                metrics,
                self._relay,
                self._tls,
                access_checks,
                handlers,
                nodes=self._nodes,
                stages=stages,
                payments=acquirers if settings.acquirers else None,
            )
            for server in servers:
                await server.start()
            disk = DiskMetrics(settings.folder)
            http.serve(
                metrics,
                engine.status,
                settings.addresses_to_bind(settings.metrics)[0],
                self._tls,
                disk,
            )
            self._store.start(self._driver)
            session.on_clock = engine.batcher.stamps.observe_peer_clock
            self._driver.session = session
            self._driver.start()
            engine.health.start()
            for address in settings.addresses_to_bind(settings.replication):
                await self._listener.listen(address)
            self._peers.start()
            await session.start()
            self._log.write("started", f"disk {self._me.disk}, log ends at {self._me.last_index}")
            for note in self._recovered.notes:
                self._log.write("recovered", note)
            background = [
                asyncio.create_task(work)
                for work in (
                    self._publish_liveness(session),
                    report_overload(engine.admission, self._log_event),
                    self._follow_moved_peers(),
                    self._rebuild_when_damaged(),
                    self._host.run(),
                    log_certificate_changes(self._tls, self._log.write),
                    acquirers.run(),
                )
            ]
            try:
                await self._wait_for_stop(session)
                await acquirers.authoriser.drain()
            finally:
                for task in reversed(background):
                    task.cancel()
            await hand_over(self._driver)
        except (CertificateError, ListenError, OSError, UnsupportedVersion) as problem:
            print_error(f"refused to start: {problem}")
            return 2
        finally:
            await self._shut_down(session, servers)
            await etcd.close()
            # While the loop still runs: the store tells what it finishes on the way.
            await asyncio.to_thread(self._store.close)
            readers.shutdown(wait=False, cancel_futures=True)
        self._log.write("stopped", "")
        return self._exit_code

    # -- identity ------------------------------------------------------------------------------

    def _access_checks(self, session: Session) -> tuple[Access | None, Access | None]:
        """Build the authorisers for the payment and operator ports; (None, None) without TLS.

        Also subscribe to certificate revocations from etcd.
        """
        if self._tls is None:
            return None, None
        path = Path(self._settings.folder) / REVOKED_FILE
        revocations = Revocations(Keys(self._settings.cluster).revoked, path, self._tls.revoke)
        session.on_news = revocations.deliver
        return Access(self._tls, self._settings.gateways), Access(self._tls)

    def _make_peer_link(self, peer: Peer) -> PeerLink:
        """Build the outgoing replication connection to `peer`."""
        return PeerLink(
            peer.node,
            path_addresses(peer.replication, peer.paths),
            self._build_handshake,
            lambda node: self._driver.process(PeerRefused(node)),
            lambda node, why: self._log.write("rejected", f"by {node}: {why}"),
            tls=self._tls,
        )

    async def _follow_moved_peers(self) -> None:
        """Reconnect to each peer whose address changes in the settings file."""
        if self._settings_file is None:
            return
        async for peer in watch_peer_addresses(self._settings_file, self._settings.others):
            self._nodes[:] = [peer if each.node == peer.node else each for each in self._nodes]
            self._engine.set_endpoint(peer.node, peer.terminals)
            await self._peers.replace(self._make_peer_link(peer))
            self._log.write("peer-moved", f"{peer.node} is now at {peer.replication}")

    def _make_listener(self) -> Listener:
        """Build the listener for replication connections and snapshot requests."""
        sites = {peer.node: peer.site for peer in self._settings.others}
        snapshots = SnapshotSender(
            lambda: self._engine.cluster_id,
            sites,
            self._store.snapshot_file,
            self._settings.limits.snapshot_bytes_s,
            self._metrics.record_snapshot_sent,
            guard=self._store.halt_on_read_error,
        )
        return Listener(
            self._build_handshake,
            sites,
            lambda sender, messages: self._driver.receive(sender, messages),
            lambda problem: self._log.write("stranger", problem),
            snapshots.send,
            tls=self._tls,
        )

    def _build_handshake(self) -> Hello:
        """Build the `Hello` message that identifies this node and its log formats to a peer."""
        settings = self._settings
        return Hello(
            settings.cluster,
            self._engine.cluster_id,
            settings.node,
            self._me.disk,
            settings.site,
            log_format_max=newest_format(),
            log_format=self._driver.replica.state.log_format,
        )

    # -- what comes in --------------------------------------------------------------------------

    async def _fetch_snapshot(
        self, node: str, offer: Offer, part: Path, progress: Progress
    ) -> None:
        """Download the offered snapshot from peer `node` into the file `part`."""
        request = SnapshotRequest(
            self._engine.cluster_id, self._settings.node, offer.index, offer.hash
        )
        await fetch(
            self._peers.address(node),
            request,
            part,
            progress=progress,
            on_received=self._metrics.record_snapshot_received,
            tls=self._tls,
        )

    def _on_event(self, event: Event) -> None:
        """Log a replica event, record important ones in etcd, and react to a halt."""
        self._log.write(event.kind, event.detail, event.facts)
        self._first_payment.observe_event(event.kind)
        if event.kind in RECORDED:
            state = self._driver.replica.state
            self._session.record(event.kind, event.detail, state.promised, state.commit)
        if event.kind == "halted":
            self._on_halt(event.detail)

    def _on_serving(self) -> None:
        """Count the takeover, and resume the previous leader's exchanges with acquirers."""
        self._metrics.record_takeover()
        self._acquirers.on_serving()

    def _on_halt(self, reason: str) -> None:
        """Publish the halt in etcd, then restart on a full disk or wait for a rebuild on damage."""
        # At once, so that no other node counts this one as an intact copy.
        self._session.publish(self._driver.replica.state.log.last_index, f"halted: {reason}")
        if self._store.is_full:
            self._request_stop(DISK_FULL)
        elif DAMAGED in reason:
            self._damage = reason
            self._damage_found.set()

    def _on_election(self, event: ElectionEvent) -> None:
        """Pass an etcd event to the engine, or stop on a wrong cluster or log format (E6)."""
        newest = newest_format()
        if isinstance(event, ConfigurationSeen) and event.configuration.log_format > newest:
            log_format = event.configuration.log_format
            self._log_refusal_and_stop(log_format_error(self._settings.node, newest, log_format))
            return
        try:
            self._engine.on_election(event)
        except StoreRefused as problem:
            self._log_refusal_and_stop(str(problem))
        if self._engine.cluster_id:
            self._configured.set()

    def _log_refusal_and_stop(self, why: str) -> None:
        """Log why the node refuses to run, and request a stop with exit code 1."""
        self._log.write("refused", why)
        self._request_stop(1)

    # -- damaged data ---------------------------------------------------------------------------

    def _extend_status(self, status: NodeStatus) -> None:
        """Add the details of the host, certificates, rejected peers, backup and damage."""
        self._host.add_to(status)
        self._acquirers.add_to(status)
        status.backup_complete_ms = self._backup.complete_ms
        status.rejected_peers.extend(
            RejectedPeer(node=peer.node, reason=reason)
            for peer, reason in self._listener.rejected.current().items()
        )
        if self._expiry is not None:
            self._expiry.add_to(status)
        status.page_checksums_off = not self._store.has_checksums
        if self._damage:
            add_damage(status, self._damage, self._rebuilder.state)

    async def _rebuild_when_damaged(self) -> None:
        """Wait for data damage and for permission to rebuild, then stop the node to rebuild it."""
        joining = asyncio.create_task(self._join_cluster())
        try:
            await self._damage_found.wait()
        finally:
            joining.cancel()
        await self._rebuilder.acquire(self._disk_identity(), self._damage)
        self._request_stop(REBUILD)

    async def _join_cluster(self) -> None:
        """Wait for the cluster configuration, save the disk's IDs, and release any rebuild lock.

        The lock is released once the replica has caught up.
        """
        await self._configured.wait()
        await asyncio.to_thread(save_identity, Path(self._settings.folder), self._disk_identity())
        await self._rebuilder.release_when_caught_up(
            ReplicaId(self._me.node, self._me.disk), lambda: self._driver.replica.state.applied
        )

    def _disk_identity(self) -> DiskIdentity:
        """Return the cluster ID and disk ID of this node's data."""
        return DiskIdentity(self._engine.cluster_id, self._me.disk)

    # -- stopping -------------------------------------------------------------------------------

    def _on_signal(self) -> None:
        """Stop the node on a signal, and cancel any restart that it was about to make."""
        self._request_stop(0 if self._exit_code in (DISK_FULL, REBUILD) else self._exit_code)

    def _request_stop(self, exit_code: int) -> None:
        """Signal the node to shut down with `exit_code`."""
        self._exit_code = exit_code
        self._stopping.set()

    async def _wait_for_stop(self, session: Session) -> None:
        """Wait for a stop request or the end of the etcd session; a failed session exits with 1."""
        stop_requested = asyncio.ensure_future(self._stopping.wait())
        session_ended = asyncio.ensure_future(session.wait())
        await asyncio.wait((stop_requested, session_ended), return_when=asyncio.FIRST_COMPLETED)
        if session_ended.done() and (problem := session_ended.exception()) is not None:
            self._log.write("broken", f"the session with etcd ended: {problem!r}")
            self._exit_code = 1
        for waiting in (stop_requested, session_ended):
            waiting.cancel()

    async def _publish_liveness(self, session: Session) -> None:
        """Periodically touch the liveness file and update this node's record in etcd."""
        while True:
            for _ in range(_LIVENESS_INTERVALS_PER_RECORD):
                await touch_alive(self._settings)
                await asyncio.sleep(ALIVE_S)
            role = self._driver.replica.role
            health = READY if not isinstance(role, Halted) else f"halted: {role.reason}"
            session.publish(self._driver.replica.state.log.last_index, health)

    def _log_event(self, kind: str, detail: str) -> None:
        """Write an event to the node's log, and to etcd if its kind is in `RECORDED`."""
        self._on_event(Event(kind, detail))

    async def _shut_down(self, session: Session, servers: tuple[grpc.aio.Server, ...]) -> None:
        """Stop the listener, servers, driver, peer connections and etcd session, in that order."""
        await self._listener.stop()
        for server in servers:
            with contextlib.suppress(Exception):
                await server.stop(0.2)
        await self._relay.close()
        self._engine.health.stop()
        self._driver.stop()
        await self._driver.snapshots.stop()
        await self._peers.stop()
        await session.stop()
