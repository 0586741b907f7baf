"""What one node is told at start: its name, folder, addresses, peers and timings."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec

from coordinator.settings import Positive, SettingsError, read


class Peer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Another node: `replication` is where it hears replicas, `terminals` where it settles.

    `paths`: more IP addresses of its host, each over a network of its own; the ports are the same.
    `batch_every_ms`: while its site is the standby it is never counted, and sent entries once in so
    long only; 0: in real time.
    """

    node: str
    site: str
    replication: str
    terminals: str
    paths: tuple[str, ...] = ()
    batch_every_ms: int = 0


class Timings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All in milliseconds. `suspicion_ms` is stretched at random up to twice before it is used."""

    heartbeat_ms: Positive = 50
    suspicion_ms: Positive = 200
    eviction_ms: Positive = 500
    etcd_deadline_ms: Positive = 800
    lease_ms: Positive = 5000
    handover_ms: Positive = 200
    retransmit_ms: Positive = 300


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Bounds that keep a burst from becoming a collapse."""

    waiting_commands: Positive = 16_384  # after a failover all terminals call at once
    batch_commands: Positive = 256
    batches_under_way: Positive = 4
    batch_interval_ms: Annotated[float, msgspec.Meta(ge=1)] = 30.0  # upper bound
    message_bytes: Positive = 65536
    append_bytes: Positive = 1_048_576
    entries_in_memory: Positive = 4096
    log_keep_entries: Positive = 20_000  # kept beyond what an in-sync replica may still need
    snapshot_bytes_s: Positive = 33_554_432  # how fast a snapshot is sent, at most
    queue_delay_ms: Positive = 100  # under overload, calls that wait longer are rejected


class Gateway(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whom the gateway `name` may speak for: SHOP/TERMINAL each, `*` standing for anything. It may
    call each node `calls_s` times a second; 0: as often as it likes."""

    name: str
    terminals: tuple[str, ...]
    calls_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One node's settings. Addresses are `host:port`: `terminals` for settlement, `peers` for
    operators, `replication` for the other replicas, `metrics` for Prometheus. `folder` holds its
    data, made if absent.

    `paths`: more IP addresses of this host, to be listened at with the same ports. `services`: what
    is offered while this node's site settles; none named: all. `batch_every_ms`: of this node's own
    site, as `Peer` has it of the others'.
    """

    cluster: str
    node: str
    site: str
    folder: str
    terminals: str
    peers: str
    replication: str
    metrics: str
    etcd: tuple[str, ...]
    others: tuple[Peer, ...]
    timings: Timings = Timings()
    limits: Limits = Limits()
    paths: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    batch_every_ms: int = 0
    tls: str = ""  # the folder of its certificate (coordinator/tls.py); without one: loopback only
    gateways: tuple[Gateway, ...] = ()
    disk_fault_file: str = ""  # drills: a file that tells the store's VFS how to misbehave


def load(path: Path) -> Settings:
    """Read and check a settings file. Raises `SettingsError` saying what is wrong and where."""
    settings = read(path, Settings)
    if any(peer.node == settings.node for peer in settings.others):
        raise SettingsError(f"{path}: `others` must not include this node, {settings.node!r}")
    for name in ("terminals", "peers", "replication", "metrics"):
        address: str = getattr(settings, name)
        if not settings.tls and not address.startswith(("127.", "localhost:", "[::1]:")):
            raise SettingsError(
                f"{path}: {name}: {address} is not on loopback and needs a certificate (`tls`)"
            )
    return settings
