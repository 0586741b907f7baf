"""Makes the only remaining site serve, when etcd has lost its quorum with the others (rule X7).

Nothing here can stop the other site: with the witness, it is a majority of the earlier etcd. The
command therefore refuses while anything there answers, and has the operator confirm that it is off.
`coordinator.superseded` keeps it from serving again once it can reach this site.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.configuration import (
    ReplicaId,
    SwitchRefused,
    is_takeover_quorum,
    majority,
)
from coordinator.election.cold_start import RESUME_EVENT
from coordinator.runtime.clocks import new_event_stamp
from coordinator.runtime.installation import doc_path
from deploy.clusters import ClusterError, patience
from deploy.clusters.cluster_status import ClusterStatus, record_event, with_etcd
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus
from deploy.operations import last_site_etcd
from deploy.operations.forced_promotion import fence_nodes
from deploy.operations.last_site_rules import KnownConfiguration, SoleTakeover, known_configurations
from deploy.operations.outlook.text import describe_cancellation
from deploy.operations.promotion_rules import reference_warning
from deploy.operations.site_switch import WAIT_S, await_leader_in, check_site
from deploy.topology import EtcdMember, Topology

RUNBOOK: Final = doc_path("operations/last-site.md")


@dataclass(frozen=True, slots=True)
class TakeoverResult:
    """The last site serves under `leader`, and has kept its log up to `last_index`."""

    lost_site: str
    leader: NodeStatus
    last_index: int
    not_stopped: tuple[str, ...]
    """The processes outside the site that could not be reached, and may start by themselves."""


def describe_lost_quorum(status: ClusterStatus, to: str) -> str:
    """Explain that no site can be made active because etcd has no quorum, or return ""."""
    topology = status.topology
    if status.records is not None or not topology.etcd or status.is_locked_out:
        return ""
    silent = [name for name, check in status.etcd_checks.items() if not check.responds]
    if len(topology.etcd) - len(silent) >= majority(len(topology.etcd)):
        return ""
    cause = f"etcd has no quorum without {', '.join(silent)}, so the active site cannot change"
    repair = f"Restore etcd ({doc_path('operations/etcd-away.md')})"
    if status.leader:
        return f"{cause}; {status.leader.node} still serves payments. {repair}"
    return (
        f"{cause}. {repair}. If only site {to} is left, `kessai site switch --to {to} --last-site` "
        f"makes it serve alone, and may lose payments ({RUNBOOK})"
    )


def check_alone(status: ClusterStatus, to: str) -> list[NodeStatus]:
    """Return the usable nodes of site `to`. Raises `SwitchRefused` unless it must serve alone."""
    topology = status.topology
    check_site(topology, to)
    if not topology.etcd:
        raise SwitchRefused("Kessai does not administer an external etcd: restore its quorum")
    if status.leader:
        raise SwitchRefused(f"{status.leader.node} serves payments, so nothing has to be forced")
    elsewhere = [member.name for member in topology.etcd if member.place != to]
    checks = status.etcd_checks
    outside = [name for name in elsewhere if name in checks and checks[name].responds]
    if status.records is not None:
        # Silence proves nothing here: the site's member may reach others that this host cannot.
        is_earlier_run = status.records.awaits_configuration or status.left_out >= set(elsewhere)
        if not is_earlier_run:
            raise SwitchRefused(
                f"etcd has a quorum: use `kessai site switch --to {to}` without the flag"
            )
    outside += [
        node.name
        for node in topology.nodes
        if node.name not in topology.at(to)
        and (status.statuses.get(node.name) or node.name in status.refusals)
    ]
    if outside:
        advice = "Restore etcd's quorum, which loses nothing, or else"
        if status.can_cancel_takeover:
            cancel = describe_cancellation(status.cancellation_needs)
            advice = f"Instead, {cancel.en}. To take over anyway, first run"
        elif status.records is not None:
            advice = "A takeover has replaced etcd, and must be finished. First run"
        raise SwitchRefused(
            f"site {to} is not the last site while these answer: {', '.join(outside)}. "
            f"{advice} `kessai stop {' '.join(outside)}`"
        )
    nodes = [each for each in status.statuses.values() if each and each.role != "halted"]
    copies_min = max((each.copies_min for each in nodes), default=0) or topology.copies_min
    if majority(len(nodes)) < copies_min:
        raise SwitchRefused(
            f"site {to} has {len(nodes)} working nodes, which cannot keep {copies_min} copies of "
            "a payment (copies_min): start its other nodes first"
        )
    if not any(each.last_index for each in nodes):
        raise SwitchRefused(f"the working nodes of site {to} are empty: all payments would be lost")
    return nodes


def describe_risk(
    nodes: Sequence[NodeStatus], known: Sequence[KnownConfiguration], to: str, other: str
) -> Iterator[str]:
    """Yield what the operator must know about the possible loss, one line at a time."""
    last_index = max(each.last_index for each in nodes)
    names = ", ".join(each.node for each in nodes)
    yield (
        f"site {to} ({names}) has the log up to index {last_index}. Any payment that site {other} "
        "approved after that will be lost, and can be listed only when its disks return"
    )
    if not known:
        yield f"site {to} does not know whether it was in sync: its nodes have been restarted"
        return
    configuration = known[-1].configuration
    replicas = [ReplicaId(each.node, each.disk_id) for each in nodes]
    if not configuration.in_sync[to]:
        yield f"site {to} was NOT in sync: expect to lose payments"
    elif not is_takeover_quorum(configuration, to, replicas):
        yield f"too few in-sync replicas of site {to} answer: the others may have more payments"
    else:
        yield (
            f"site {to} was in sync when it last heard from etcd. If it was cut off before site "
            f"{other} failed, it may have been evicted without knowing it"
        )
    if warning := reference_warning(configuration, 0):
        yield warning


def resume_site(topology: Topology, site: str, other: str, *, by: str) -> None:
    """Let a restarted site stop waiting for `other` (X8). Raises `EtcdRequestError`."""
    record_event(topology, by, site, RESUME_EVENT, f"site {other} has not taken over")


@dataclass(frozen=True, slots=True)
class LastSiteTakeover:
    """An interactive takeover by site `to`, for the operator `by`.

    `confirmed(question, site)` returns whether the operator typed that site's name. `work` is a
    folder for temporary files.
    """

    cluster: Cluster
    to: str
    by: str
    confirmed: Callable[[str, str], bool]
    etcdutl: Path
    work: Path
    report: Callable[[str], None]

    @patience.patiently()
    def run(self) -> TakeoverResult:
        """Show the risk, ask twice, replace etcd, and wait until the site serves.

        Raises `SwitchRefused`, `ClusterError` or `EtcdRequestError`, and can then be run again.
        """
        topology, to = self.cluster.topology, self.to
        sites = [site.name for site in topology.sites]
        preview = self._view_without_etcd()
        previewed = check_alone(preview, to)
        other = next(site for site in sites if site != to)
        for line in describe_risk(previewed, known_configurations(previewed, sites), to, other):
            self.report(line)
        self.report(
            f"Kessai cannot fence site {other}: if it still runs, both sites approve payments. "
            "Once all its nodes restart, it waits, unless they still run release 0.9.0 or earlier"
        )
        self._confirm(other)
        # The operator may have taken minutes to answer.
        status = self._view_without_etcd()
        nodes = check_alone(status, to)
        if gone := {each.replica for each in previewed} - {each.replica for each in nodes}:
            raise SwitchRefused(
                f"nothing was changed, because more could be lost without {', '.join(sorted(gone))}"
                ": run the command again"
            )
        own = [each for each in topology.etcd if each.place == to]
        member = max(own, key=lambda each: status.etcd_checks[each.name].responds)
        patience.begin_change()
        stopped = self._stop_others(member)
        last_index = self._take_over(nodes, member)
        patience.confirm_change(f"Site {to} has taken over: see `kessai status`.")
        for each in topology.etcd:
            if each.name in stopped:
                with suppress(ClusterError):  # it stays stopped, and `site rejoin` tries again
                    last_site_etcd.retire(self.cluster, each)
        leader = await_leader_in(topology, to, WAIT_S, None)
        not_stopped = tuple(name for name in _others(topology, member) if name not in stopped)
        return TakeoverResult(other, leader, last_index, not_stopped)

    def _view_without_etcd(self) -> ClusterStatus:
        """Take a status without waiting for etcd, whose silence is the reason for a takeover."""
        with patience.patiently(0):
            return self.cluster.view()

    def _confirm(self, other: str) -> None:
        """Ask the operator to accept the loss and vouch for the fencing. Raises `SwitchRefused`."""
        question = "Payments may be lost permanently. Type the name of the site that takes over"
        if not self.confirmed(question, self.to):
            raise SwitchRefused("not confirmed: nothing was changed")
        if not self.confirmed(f"Is site {other} switched off? Type its name", other):
            raise SwitchRefused(f"not confirmed that site {other} is off: nothing was changed")

    def _stop_others(self, member: EtcdMember) -> set[str]:
        """Stop the processes that could revive the earlier etcd or serve from it; return which.

        A host may be up although they do not answer. Stopping ends a process that hangs, and keeps
        systemd from starting it again.
        """

        def stop(name: str) -> bool:
            """Stop one process, and return whether its host could be reached."""
            try:
                self.cluster.stop([name], grace_s=0)
            except ClusterError:
                return False
            return True

        names = _others(self.cluster.topology, member)
        # In parallel, because each lost host costs a connection timeout.
        with ThreadPoolExecutor(len(names)) as pool:
            results = pool.map(stop, names)
            return {name for name, stopped in zip(names, results, strict=True) if stopped}

    def _take_over(self, nodes: Sequence[NodeStatus], member: EtcdMember) -> int:
        """Make the site active in an etcd of its own, and return the end of its log."""
        topology = self.cluster.topology
        endpoints = {each.node: topology.control_endpoints[each.node] for each in nodes}
        self.report(
            f"restarting {member.name} as the only member of etcd; if interrupted, run this again"
        )
        last_site_etcd.restart_alone(self.cluster, member, self.etcdutl, self.work)
        left_out = [each.name for each in topology.etcd if each != member]
        last_site_etcd.record_left_out(self.cluster, left_out)
        takeover = partial(
            SoleTakeover,
            fence=partial(fence_nodes, endpoints),
            cluster=topology.cluster,
            to=self.to,
            nodes=nodes,
            sites=[site.name for site in topology.sites],
            by=self.by,
            stamp=new_event_stamp,
        )
        return with_etcd(topology, lambda etcd: takeover(etcd).run()).index


def _others(topology: Topology, member: EtcdMember) -> list[str]:
    """List the other etcd members, and the nodes outside the site of `member`."""
    names = [each.name for each in topology.etcd if each != member]
    return names + [
        node.name for node in topology.nodes if node.name not in topology.at(member.place)
    ]
