"""The status that a node reports about itself and its cluster."""

from dataclasses import dataclass

from deploy.clusters.link_status import AcquirerStatus, LinkStatus


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The leader's view of one follower: `lag` in entries, and `feed`, its replication state."""

    node: str
    disk_id: str
    connected: bool
    lag: int
    silent_ms: int
    site: str = ""
    feed: str = ""
    late: bool = False
    evictions: int = 0
    held_out: bool = False
    snapshots: int = 0
    falling_behind: bool = False

    @property
    def replica(self) -> str:
        """The peer's replica id, in the form `node/disk` that the in-sync set uses."""
        return f"{self.node}/{self.disk_id}"


@dataclass(frozen=True, slots=True)
class DatabaseAlarm:
    """A condition that a node of the PostgreSQL engine has found in its database."""

    code: str
    message: str


@dataclass(frozen=True, slots=True)
class Member:
    """A node and its payment address, as listed in the reporting node's settings file."""

    node: str
    terminals: str


@dataclass(frozen=True, slots=True)
class RejectedPeer:
    """A process that claims the name `node`, and why the reporting node rejects it."""

    node: str
    reason: str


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
    engine: str = ""
    database_primary: str = ""
    database_standbys: tuple[str, ...] = ()
    schema_version: int = 0
    index_used: float = 0.0
    database_alarms: tuple[DatabaseAlarm, ...] = ()
    clock_skew_ms: int = 0  # not in the message: `StatusPoll` measures it
    damaged: bool = False
    page_checksums_off: bool = False
    log_format_max: int = 0
    slow_cause: str = ""
    slow_detail: str = ""
    slow_site: str = ""
    slow_site_detail: str = ""
    slow_site_failed: bool = False
    build: str = ""
    uptime_ms: int = 0
    cluster_cas: tuple[str, ...] = ()
    merchant_cas: tuple[str, ...] = ()
    pending_settings: tuple[str, ...] = ()
    settings_error: str = ""
    members: tuple[Member, ...] = ()
    etcd_endpoints: tuple[str, ...] = ()
    disk_free_bytes: int = 0
    disk_size_bytes: int = 0
    rejected_peers: tuple[RejectedPeer, ...] = ()
    backup_complete_ms: int = 0
    disk_full: bool = False
    ballast_bytes: int = 0
    ballast_missing: bool = False
    acquirers: tuple[AcquirerStatus, ...] = ()
    reference_base: int = 0
    links: tuple[LinkStatus, ...] = ()
    recent_replies: int = 0
    recent_relayed: int = 0
    ledger_bytes: int = 0
    log_bytes: int = 0
    horizon: int = 0
    noted_date: int = 0
    retained_dates: int = 0
    retention_days: int = 0
    archive_target: str = ""
    horizon_idle: bool = False
    archive_lacks: int = 0
    unclosed_records: int = 0
    unclosed_terminals: tuple[str, ...] = ()
    ledger_skew_ms: int = 0
    snapshot_bytes: int = 0
    backup_interval_ms: int = 0
    waiting_handshakes: int = 0
    handshake_queue_off: bool = False

    @property
    def replica(self) -> str:
        """The node's replica id, in the form `node/disk` that the in-sync set uses."""
        return f"{self.node}/{self.disk_id}"

    @property
    def counted(self) -> tuple[str, ...]:
        """The `node/disk` ids of all in-sync replicas, in the active and standby sites."""
        return (*self.in_sync, *self.standby_in_sync)

    @property
    def in_sync_nodes(self) -> frozenset[str]:
        """The nodes whose current disk is in sync, as far as this leader knows their disks.

        After a disk is replaced, the in-sync set names the old one until it is evicted.
        """
        current = {peer.node: peer.replica for peer in self.peers if peer.disk_id}
        members = ((replica.partition("/")[0], replica) for replica in self.counted)
        return frozenset(node for node, replica in members if current.get(node, replica) == replica)
