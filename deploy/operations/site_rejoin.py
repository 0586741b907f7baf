"""Brings the other site and the witness back after the last site has served alone (rule X7)."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from coordinator.keyvalue import Delete, Put
from coordinator.records import Keys, LastSiteRecord
from coordinator.superseded import is_superseded
from deploy.clusters import ClusterError, patience
from deploy.clusters.cluster_status import highest_epoch, record_event
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.operations import forced_promotion, last_site_etcd
from deploy.operations.forced_promotion import LossReport
from deploy.operations.last_site_rules import lost_lines
from deploy.operations.new_disk import reinitialise
from deploy.topology import Site

_LEADER_TIMEOUT_S: Final = 20.0
_HALT_TIMEOUT_S: Final = 20.0
_POLL_S: Final = 0.2
_LOSS_EVENT: Final = "lost when the last site took over: "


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
    unlisted: list[str] | None = None
    """The nodes whose earlier disks are not in `lost`; None if this run made no list."""
    loss: str = ""
    """The most that was lost, or that this is unknown. It is set even if `run` fails."""

    @patience.patiently()
    def run(self) -> bool:
        """Rejoin etcd's members, and then the nodes. Return False if there was nothing to do.

        Each key in etcd is deleted only after its work is done, because `kessai status` asks for
        this command while one exists. Raises `ClusterError` or `EtcdRequestError`.
        """
        topology, status = self.cluster.topology, self.cluster.view()
        if is_superseded(0, highest_epoch(status.statuses)):  # or nobody has ever taken over
            self.loss = "unknown, until the other site's disks have been listed"
        records = status.require_records()
        if records.awaits_configuration:  # more members would keep it from being repeated
            raise ClusterError(
                "the last site's takeover is unfinished, so nothing can rejoin yet: run "
                f"`kessai site switch --to {status.unfinished_takeover or 'SITE'} --last-site`"
                + (", or `kessai site cancel-takeover`" if status.can_cancel_takeover else "")
            )
        record = records.last_site
        if record is None:
            stated = [event.why for event in status.events if event.why.startswith(_LOSS_EVENT)]
            self.loss = stated[-1].removeprefix(_LOSS_EVENT) if stated else ""
            if not records.left_out:
                return False

        def before_joining() -> None:
            """Record the rejoin, unless the nodes have already completed theirs."""
            nonlocal record
            if record is not None:
                record = self._mark_rejoining(record)

        left_out = last_site_etcd.rejoin_members(
            self.cluster, records.left_out, self.report, before_joining
        )
        self.pending |= left_out
        self._start([each.name for each in topology.coordinators])
        last_site_etcd.record_left_out(self.cluster, left_out)
        if record is not None:
            self._rejoin_nodes(record)
        return True

    def _rejoin_nodes(self, record: LastSiteRecord) -> None:
        """List what the other site's discarded replicas hold, and only then archive their data."""
        cluster, topology = self.cluster, self.cluster.topology
        self._await_leader()
        site = next(site for site in topology.sites if site.name != record.site)
        names = [node.name for node in site.nodes if node.name not in record.rejoined]
        self._start(names)
        started = [name for name in names if name not in self.pending]
        if started and not record.is_rejoining:
            record = self._mark_rejoining(record)
        discarded = self._await_halts(record, started)
        statuses = cluster.statuses()
        earlier = [name for name in discarded if _has_earlier_disk(statuses[name], record)]
        record = self._list_loss(record, site, earlier)
        record_event(topology, self.by, record.site, "given-up", _LOSS_EVENT + self.loss)
        self._store(record)
        for name in discarded:
            reinitialise(cluster, name)
            self.reinitialised.append(name)
            self.report(f"{name} has an empty disk, and its old data is archived")
        rejoined = record.rejoined.union(name for name in names if name not in self.pending)
        self._store(None if rejoined.issuperset(names) else replace(record, rejoined=rejoined))

    def _mark_rejoining(self, record: LastSiteRecord) -> LastSiteRecord:
        """Store that the other site may take over again, so that this one waits for it (X8)."""
        record = replace(record, is_rejoining=True)
        self._store(record)
        return record

    def _store(self, record: LastSiteRecord | None) -> None:
        key = Keys(self.cluster.topology.cluster).last_site
        last_site_etcd.store(self.cluster, Put(key, record.to_json()) if record else Delete(key))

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

    def _await_halts(self, record: LastSiteRecord, names: Sequence[str]) -> list[str]:
        """Wait until each node has halted or follows the leader, and return the discarded ones.

        Only a replica that has halted is sure to settle nothing after it has been listed. One whose
        disk the last site did not know of halts only when its log conflicts with the leader's.
        """
        unsettled = set(names)
        discarded: list[str] = []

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
                        self.pending[name] = (
                            f"its data cannot be listed: {status.reason}. To give up on it, run "
                            f"`kessai new-disk {name} --force`"
                        )
                    else:
                        discarded.append(name)
            return not unsettled

        self.cluster.wait(have_all_settled, _HALT_TIMEOUT_S, _POLL_S)
        for name in sorted(unsettled):
            self.pending[name] = "it has neither halted nor caught up: see `kessai status`"
        return sorted(discarded)

    def _list_loss(self, record: LastSiteRecord, site: Site, nodes: list[str]) -> LastSiteRecord:
        """Add the payments of these discarded `nodes` to the list, and return the new record."""
        after_index = record.commit_index or 0
        endpoints = self.cluster.topology.control_endpoints

        def transactions(node: str) -> Iterator[str]:
            """Stream a node's transactions after the part of the log that both sites share."""
            with Control(endpoints[node]) as control:
                yield from control.since(after_index, forced_promotion.REPORT_TIMEOUT_S)

        path = self.keep / record.loss_file
        has_earlier = path.is_file()  # an earlier run may have been on another machine
        listed = record.listed if has_earlier else frozenset()
        sources = [_read_lines(path)] if has_earlier else []
        if new := [node for node in nodes if node not in listed]:
            sources += map(transactions, new)
            path = (
                self.keep / f"{site.name}-to-{record.site}-{time.strftime('%Y%m%d-%H%M%S')}.jsonl"
            )
        self.unlisted = sorted(
            record.absent.union(node.name for node in site.nodes) - {*listed, *new}
        )
        self.loss = f"unknown: no earlier disk of site {site.name} has been listed here"
        if sources:
            lines = lost_lines(record, transactions(self._await_leader().node), sources)
            try:
                self.lost = forced_promotion.write(after_index, lines, path)
            except OSError as problem:
                raise ClusterError(f"cannot write {path}: {problem.strerror}") from problem
            self.loss = self.lost.words()
            if names := ", ".join(self.unlisted):
                self.loss = f"unknown for the disks of {names}; on the others, {self.loss}"
        if record.loss_file and not has_earlier:
            self.loss += f"; an earlier run wrote {record.loss_file}, which is not in {self.keep}"
        return replace(record, listed=listed.union(new), loss_file=path.name) if new else record


def _has_earlier_disk(node: NodeStatus | None, record: LastSiteRecord) -> bool:
    """Whether a halted node may have the disk that it had at the takeover."""
    return node is None or node.replica in record.discarded or node.last_index > 0


def _read_lines(path: Path) -> Iterator[str]:
    with path.open(encoding="utf-8") as file:
        yield from map(str.rstrip, file)


def _has_rejoined(node: NodeStatus, leader: NodeStatus, record: LastSiteRecord) -> bool:
    """Whether a node's log is known to agree with the leader's.

    An asynchronous standby is never in sync. It is enough that it has acknowledged an entry which
    the last site has written since the takeover.
    """
    return node.replica in leader.counted or any(
        peer.replica == node.replica and leader.last_index - peer.lag > record.last_index
        for peer in leader.peers
    )
