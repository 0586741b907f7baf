"""Describes a node to operators: its status, its fence reply and what blocks an upgrade."""

from collections.abc import Collection, Mapping

from coordinator.configuration import Configuration
from kessai_wire.control_pb2 import FenceReply, NodeStatus, PeerStatus
from node.embedded.driver import Driver
from node.ledger.commands import newest_format
from node.ledger.references import SERIAL_LIMIT, reference_offset
from node.replication import Replica
from node.replication.follower import Follower
from node.replication.leader import Leader
from node.replication.replica import Halted
from node.replication.takeover import Takeover
from node.storage import Storage
from node.storage.errors import names_page_checksum


def node_status(
    driver: Driver,
    store: Storage,
    *,
    cluster_id: str,
    terminals: Mapping[str, str],
    connected: Mapping[str, bool],
    serving: bool,
    reason: str,
    settled: int,
) -> NodeStatus:
    """Build this node's status message: its role, leader, log positions and peers.

    `terminals` maps node names to payment addresses.
    """
    replica, state = driver.replica, driver.replica.state
    configuration, role = state.configuration, replica.role
    serial = state.log.last_index + reference_offset(configuration)
    installing = f"index {state.log.base_index}: installing"
    status = NodeStatus(
        node=state.me.node,
        disk_id=state.me.disk,
        site=state.identity.site,
        role=_role_name(replica),
        epoch=state.promised,
        leader=replica.leader,
        leader_endpoint=terminals.get(replica.leader, ""),
        commit_index=state.commit,
        applied_index=state.applied,
        last_index=state.log.last_index,
        cluster_id=cluster_id,
        configuration_revision=state.revision,
        serving=serving,
        reason=reason,
        settled=settled,
        mode=replication_mode(configuration, state.identity.batches),
        manoeuvre=describe_transition(replica),
        last_set_change=state.last_set_change,
        prune_index=store.prune_index,
        audit_progress=store.audit_progress,
        snapshot=installing if state.is_installing else driver.snapshots.progress_text,
        log_format_max=newest_format(),
        index_used=serial / SERIAL_LIMIT,
    )
    if configuration is not None:
        standby = configuration.members - configuration.active_set
        status.cluster_id = configuration.cluster_id
        status.active_site = configuration.active_site
        status.copies_min = configuration.copies_min
        status.log_format = configuration.log_format
        status.in_sync.extend(sorted(map(str, configuration.active_set)))
        status.standby_in_sync.extend(sorted(map(str, standby)))
        status.given_up.extend(sorted(map(str, configuration.given_up)))
        status.reference_base = configuration.reference_base
    if isinstance(role, Leader):
        now = driver.now_ms()
        status.peers.extend(
            PeerStatus(
                node=peer.node,
                disk_id=peer.replica.disk if peer.replica is not None else "",
                connected=connected.get(peer.node, False),
                lag=state.log.last_index - peer.match,
                silent_ms=int(now - peer.last_contact_at),
                site=state.identity.peers[peer.node],
                feed=peer.replication_state,
                late=peer.is_late,
                evictions=peer.punctuality.count_recent_evictions(now),
                held_out=role.is_held_out(peer, now),
                snapshots=peer.snapshots,
                falling_behind=peer.is_falling_behind,
            )
            for peer in role.peers.values()
        )
    return status


def add_damage(status: NodeStatus, damage: str, next_step: str) -> None:
    """Mark a halted node's status as damaged, and say what happens next."""
    status.damaged = True
    if names_page_checksum(damage):
        damage += (
            "; if another program has opened the database, "
            f"`kessai new-disk {status.node} --repair-checksums` verifies and keeps its data"
        )
    status.reason = f"{damage}; {next_step}"


def replication_mode(configuration: Configuration | None, batches: Collection[str]) -> str:
    """Return how the standby site is replicated: "in sync", "degraded", "batches" or "one site".

    See rules X2 and X6 in docs/protocol.md.

    Empty until the cluster has a configuration.
    """
    if configuration is None:
        return ""
    standby = configuration.standby_site
    if standby is None:
        return "one site"
    if configuration.in_sync[standby]:
        return "in sync"
    return "batches" if standby in batches else "degraded"


def describe_transition(replica: Replica) -> str:
    """Describe the takeover, membership change or transfer in progress, if any."""
    role = replica.role
    if isinstance(role, Takeover):
        phase = "fencing" if role.donor is None else f"fetching from {role.donor.node}"
        return f"takeover of epoch {role.epoch}: {phase}"
    if not isinstance(role, Leader):
        return ""
    in_progress = []
    if role.change is not None:
        in_progress.append(f"membership change, {role.change.phase}: {role.change.why}")
    if role.move is not None and role.move.site:
        in_progress.append(f"switchover to site {role.move.site}, {role.move.phase}")
    elif role.move is not None:
        in_progress.append(f"handover to {role.move.target.node}")
    return "; ".join(in_progress)


def _role_name(replica: Replica) -> str:
    """Return the replica's role for the status, including "unconfigured" and "campaigning"."""
    role = replica.role
    if replica.state.configuration is None and not isinstance(role, Halted):
        return "unconfigured"
    if isinstance(role, Follower) and role.campaigning:
        return "campaigning"
    return role.role


def fence_reply(replica: Replica, *, promised: bool) -> FenceReply:
    """Build the reply to a forced failover: whether this replica agreed, and where its log ends."""
    state = replica.state
    return FenceReply(
        promised=promised,
        disk_id=state.me.disk,
        last_epoch=state.log.last.epoch,
        last_index=state.log.last_index,
        commit_index=state.commit,
    )


def upgrade_blocker(node: str, log_format: int) -> str:
    """Explain that a node blocks a log format upgrade because it is outdated or down.

    `log_format` is the node's newest format, or 0 if it is down.
    """
    if log_format:
        return f"{node} reads log entries up to format {log_format} only: upgrade it"
    return f"{node} is down, so its supported log format is unknown: start it"
