"""Brings the other site and the witness back after the last site has served alone (rule X7)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from coordinator.keyvalue import Delete
from coordinator.records import Keys
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import record_event, with_etcd
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.operations import forced_promotion, last_site_etcd
from deploy.operations.forced_promotion import LossReport
from deploy.operations.last_site_rules import LastSiteRecord, lost_lines, read_last_site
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
        self.pending |= last_site_etcd.rejoin_members(self.cluster, self.report)
        record = with_etcd(topology, lambda etcd: read_last_site(etcd, topology.cluster))
        if record is None and not was_incomplete:
            return False
        if record is not None:
            self._rejoin_nodes(record)
        self._start([each.name for each in topology.coordinators])
        return True

    def _rejoin_nodes(self, record: LastSiteRecord) -> None:
        """List what the other site's discarded replicas hold, and only then archive their data."""
        cluster, topology = self.cluster, self.cluster.topology
        self._await_leader()
        names = [node.name for node in topology.nodes if node.name not in topology.at(record.site)]
        self._start(names)
        discarded = self._await_halts([name for name in names if name not in self.pending])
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
        if self.pending.keys().isdisjoint(names):
            forget = (Delete(Keys(topology.cluster).last_site),)
            with_etcd(topology, lambda etcd: etcd.transact((), forget))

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

    def _await_halts(self, names: Sequence[str]) -> list[NodeStatus]:
        """Wait until each node has halted or is in sync, and return the discarded ones.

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
                if status.replica in leader.counted:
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
