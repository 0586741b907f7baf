"""Brings the other site and the witness back after the last site has served alone (rule X7)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from coordinator.keyvalue import Delete, EtcdRequestError, Operation, Put
from coordinator.records import Keys, LastSiteRecord
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import read, record_event, with_etcd
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.operations import forced_promotion, last_site_etcd
from deploy.operations.forced_promotion import LossReport
from deploy.operations.last_site_rules import lost_lines
from deploy.operations.new_disk import reinitialise

_LEADER_TIMEOUT_S: Final = 20.0
_HALT_TIMEOUT_S: Final = 20.0
_POLL_S: Final = 0.2


@dataclass
class SiteRejoin:
    """Rejoins whatever can be reached, for the operator `by`. It can be run again for the rest.

    The list of lost payments is written to the folder `keep`.
    """

    cluster: Cluster
    by: str
    keep: Path
    report: Callable[[str], None]
    pending: dict[str, str] = field(default_factory=dict)
    """By process, why it has not rejoined."""
    reinitialised: list[str] = field(default_factory=list)
    """The nodes whose data was listed in `lost`, and then archived."""
    lost: LossReport | None = None

    def run(self) -> bool:
        """Rejoin etcd's members, and then the nodes. Return False if there was nothing to do.

        Raises `ClusterError` or `EtcdRequestError`.
        """
        topology = self.cluster.topology
        was_incomplete = bool(last_site_etcd.missing_members(topology))
        if was_incomplete:
            self._require_finished_takeover()
        left_out = last_site_etcd.rejoin_members(self.cluster, self.report)
        self.pending |= left_out
        records = read(topology)
        if not (was_incomplete or records.left_out or records.last_site):
            return False
        last_site_etcd.record_left_out(topology, left_out)
        if records.last_site is not None:
            self._rejoin_nodes(records.last_site)
        self._start([each.name for each in topology.coordinators])
        return True

    def _require_finished_takeover(self) -> None:
        """Raise `ClusterError` if the takeover has replaced etcd, but written no configuration.

        More members would keep it from being repeated. And the copied configuration may call an
        evicted site in sync, so that a failover to it would lose payments without listing them.
        """
        try:
            records = read(self.cluster.topology)
        except EtcdRequestError:
            return  # an interrupted rejoin has added a member, and so has passed this check
        if records.awaits_configuration:
            raise ClusterError(
                "the last site's takeover is unfinished, so nothing can rejoin yet: run "
                "`kessai site switch --last-site` for that site again"
            )

    def _rejoin_nodes(self, record: LastSiteRecord) -> None:
        """List what the other site's discarded replicas hold, and only then archive their data."""
        cluster, topology = self.cluster, self.cluster.topology
        self._await_leader()
        done = record.rejoined.union(topology.at(record.site))
        names = [node.name for node in topology.nodes if node.name not in done]
        self._start(names)
        started = [name for name in names if name not in self.pending]
        discarded = self._await_halts(record, started)
        if discarded:
            self.lost = self._list_loss(record, discarded)
            sources = ", ".join(each.node for each in discarded)
            why = f"site {record.site} took over without {self.lost.words()}; listed by {sources}"
            record_event(topology, self.by, record.site, "given-up", why)
            self.report(f"lost, according to {sources}: {self.lost.words()}")
        for status in discarded:
            reinitialise(cluster, status.node)
            self.reinitialised.append(status.node)
            self.report(f"{status.node} has an empty disk, and its old data is archived")
        key = Keys(topology.cluster).last_site
        change: Operation = Delete(key)
        if not self.pending.keys().isdisjoint(names):
            rejoined = record.rejoined.union(name for name in names if name not in self.pending)
            change = Put(key, replace(record, rejoined=rejoined).to_json())
        with_etcd(topology, lambda etcd: etcd.transact((), (change,)))

    def _start(self, names: Sequence[str]) -> None:
        """Start each of these processes that can be started."""
        for name in names:
            try:
                self.cluster.start([name])
            except ClusterError as problem:
                self.pending[name] = str(problem)

    def _await_leader(self) -> NodeStatus:
        """Return the serving leader. Raises `ClusterError` if there is none."""
        cluster = self.cluster
        leader = cluster.wait(lambda: leader_of(cluster.statuses()), _LEADER_TIMEOUT_S, _POLL_S)
        if leader is None:
            raise ClusterError("no leader serves, so no node can rejoin: see `kessai status`")
        return leader

    def _await_halts(self, record: LastSiteRecord, names: Sequence[str]) -> list[NodeStatus]:
        """Wait until each node has halted or follows the leader, and return the discarded ones.

        Only a replica that has halted is sure to settle nothing after it has been listed. One whose
        disk the last site did not know of halts only when its log conflicts with the leader's.
        """
        unsettled = set(names)
        discarded: dict[str, NodeStatus] = {}

        def have_all_settled() -> bool:
            """Poll the nodes once."""
            statuses = self.cluster.statuses()
            leader = leader_of(statuses)
            for name in sorted(unsettled):
                status = statuses[name]
                if leader is None or status is None:
                    continue
                if _has_rejoined(status, leader, record):
                    unsettled.remove(name)
                elif status.role == "halted":
                    unsettled.remove(name)
                    if status.damaged or status.disk_full:
                        self.pending[name] = f"its data cannot be listed: {status.reason}"
                    else:
                        discarded[name] = status
            return not unsettled

        self.cluster.wait(have_all_settled, _HALT_TIMEOUT_S, _POLL_S)
        for name in sorted(unsettled):
            self.pending[name] = "it has neither halted nor caught up: see `kessai status`"
        return sorted(discarded.values(), key=lambda each: each.applied_index, reverse=True)

    def _list_loss(self, record: LastSiteRecord, discarded: Sequence[NodeStatus]) -> LossReport:
        """Write the payments that only the `discarded` replicas have to a new file."""
        after_index = record.commit_index or 0
        endpoints = self.cluster.topology.control_endpoints

        def transactions(node: str) -> Iterator[str]:
            """Stream a node's transactions after the part of the log that both sites share."""
            with Control(endpoints[node]) as control:
                yield from control.since(after_index, forced_promotion.REPORT_TIMEOUT_S)

        kept = transactions(self._await_leader().node)
        lines = lost_lines(record, kept, (transactions(each.node) for each in discarded))
        began = time.strftime("%Y%m%d-%H%M%S")
        path = self.keep / f"{discarded[0].site}-to-{record.site}-{began}.jsonl"
        try:
            return forced_promotion.write(after_index, lines, path)
        except OSError as problem:
            raise ClusterError(f"cannot write {path}: {problem.strerror}") from problem


def _has_rejoined(node: NodeStatus, leader: NodeStatus, record: LastSiteRecord) -> bool:
    """Whether a node's log is known to agree with the leader's.

    An asynchronous standby is never in sync. It is enough that it has acknowledged an entry which
    the last site has written since the takeover.
    """
    return node.replica in leader.counted or any(
        peer.replica == node.replica and leader.last_index - peer.lag > record.last_index
        for peer in leader.peers
    )
