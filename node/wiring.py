"""Joins replica, driver, batcher and engine over a given store, for the node and the simulator.

Nothing here knows of sockets or of the machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from typing import Final

import msgspec

from coordinator.configuration import ReplicaId
from node import settings as node_settings
from node.batcher import Batcher
from node.driver import Driver, FetchFile
from node.failover_events import FailoverReporter
from node.group_commit import Pacer
from node.health.monitor import HealthMonitor
from node.health.processor import HostProcessor, Processor
from node.ledger.prechecks import build_admission
from node.ledger.references import failover_offset
from node.replicated_ledger import ReplicatedLedger
from node.replication import Identity, Log, Replica, Timings
from node.replication.interface import Event, HandoverRequested
from node.replication.leader import Leader
from node.replication.messages import PeerMessage, Promise
from node.settings import Limits, Settings
from node.storage import Recovered, Storage
from node.storage.log_table import newest_stamp
from node.timestamps import TimestampSource

_HANDOVER_ATTEMPTS: Final = 3
"""Handover attempts before a leader shuts down."""

_POLLS_PER_ATTEMPT: Final = 50
_POLL_S: Final = 0.01


def make_replica(
    settings: Settings,
    recovered: Recovered,
    now: float,
    *,
    incarnation: str,
    random: Callable[[], float],
    build: Callable[..., Replica] = Replica,
) -> Replica:
    """Build the replication state machine from the settings and the state read from disk.

    `now` is the loop's time in milliseconds, `incarnation` a random id, and `random` draws
    from [0, 1).
    """
    meta = recovered.meta
    return build(
        Identity(
            ReplicaId(settings.node, meta.disk_id),
            settings.site,
            {peer.node: peer.site for peer in settings.others},
            incarnation,
            _standby_intervals_ms(settings),
        ),
        core_timings(settings.timings, settings.limits),
        random,
        Log(recovered.base, recovered.entries),
        now=now,
        promised=meta.promised,
        revision=meta.configuration_revision,
        applied=meta.applied_index,
        bound=bool(meta.cluster_id),
        pruned=meta.prune_index,
    )


def core_timings(timings: node_settings.Timings, limits: Limits) -> Timings:
    """Copy the timeouts and size limits that replication needs from the node's settings."""
    return Timings(
        heartbeat_ms=timings.heartbeat_ms,
        suspicion_ms=timings.suspicion_ms,
        eviction_ms=timings.eviction_ms,
        etcd_deadline_ms=timings.etcd_deadline_ms,
        handover_ms=timings.handover_ms,
        retransmit_ms=timings.retransmit_ms,
        append_bytes=limits.append_bytes,
        entries_in_memory=limits.entries_in_memory,
        log_keep_entries=limits.log_keep_entries,
    )


def _standby_intervals_ms(settings: Settings) -> dict[str, int]:
    """Return the ms between log shipments for each site that replicates asynchronously."""
    every = {peer.site: peer.batch_every_ms for peer in settings.others}
    every[settings.site] = settings.batch_every_ms
    return {site: every_ms for site, every_ms in every.items() if every_ms}


def make_engine(
    settings: Settings,
    replica: Replica,
    store: Storage,
    recovered: Recovered,
    *,
    readers: Executor,
    send: Callable[[str, PeerMessage], None],
    on_event: Callable[[Event], None],
    log: Callable[[str, str], None],
    fetch_file: FetchFile,
    connected: Callable[[], Mapping[str, bool]],
    clock_ms: Callable[[], int],
    steady_ms: Callable[[], float],
    pacer: Pacer,
    processor: Processor | None = None,
) -> ReplicatedLedger:
    """Build the driver, batcher and engine for `replica`, on the running event loop.

    The driver and the health monitor are not started, and there is no etcd session yet. For the
    clocks, see `TimestampSource`. `processor` defaults to this machine's.
    """

    def send_with_wall_clock(node: str, message: PeerMessage) -> None:
        """Send a message to a peer, adding this node's wall clock time if it is a `Promise`."""
        if isinstance(message, Promise):  # a new leader may have no reference clock yet (C3)
            message = msgspec.structs.replace(message, wall_ms=clock_ms())
        send(node, message)

    driver = Driver(
        replica,
        store,
        send=send_with_wall_clock,
        on_event=FailoverReporter(settings.node, on_event, steady_ms),
        log=log,
        fetch_file=fetch_file,
        readers=readers,
    )
    stamps = TimestampSource(clock_ms, steady_ms, lambda message: on_event(Event("alarm", message)))
    driver.on_clock = stamps.observe_peer_clock
    # A later stamp must not be less than the newest there (C3).
    stamps.observe_applied(newest_stamp(reversed(recovered.entries), recovered.meta.prune_stamp_ms))
    batcher = Batcher(
        admit=build_admission(
            store.admit,
            log_format=lambda: replica.state.log_format,
            registry=lambda: engine.registry,
            windows=lambda: engine.windows,
            site=settings.site,
            services=settings.services,
        ),
        propose=driver.propose,
        may_propose=lambda: replica.accepting,
        prove=lambda: engine.confirm_leadership(),
        leader_endpoint=lambda: engine.leader_endpoint(),
        log_format=lambda: replica.state.log_format,
        stamps=stamps,
        limits=settings.limits,
        pacer=pacer,
        reference_offset=lambda: failover_offset(
            replica.state.discarded_replicas, replica.state.log_format
        ),
    )
    threshold_ms = settings.timings.slow_node_ms
    health = HealthMonitor(
        driver, store, processor or HostProcessor(), threshold_ms, send=send, on_event=on_event
    )
    driver.on_health = health.receive
    engine = ReplicatedLedger(
        driver,
        batcher,
        store,
        readers,
        health=health,
        cluster_id=recovered.meta.cluster_id,
        terminals={
            settings.node: settings.terminals,
            **{peer.node: peer.terminals for peer in settings.others},
        },
        connected=connected,
        on_event=on_event,
    )
    return engine


async def hand_over(driver: Driver) -> None:
    """Transfer leadership before shutdown, so that no request fails (H1)."""
    for _ in range(_HANDOVER_ATTEMPTS):
        if not isinstance(driver.replica.role, Leader):
            break
        driver.process(HandoverRequested(""))
        for _ in range(_POLLS_PER_ATTEMPT):
            role = driver.replica.role
            if not isinstance(role, Leader) or (role.move is None and role.change is None):
                break  # a change of the in-sync sets comes first: see `Leader.transfer`
            await asyncio.sleep(_POLL_S)
    # Give queued requests time to be redirected to the new leader.
    await asyncio.sleep(0.05)
