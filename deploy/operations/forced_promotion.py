"""Promotes a standby that lacks committed settlements, and reports the loss (protocol rule X4).

`promote` is the protocol, which the simulator also runs. `Promotion` adds the preview, the
operator's confirmations and the loss report.
"""

import asyncio
import hashlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from coordinator import site_switch
from coordinator.configuration import Configuration, ReplicaId, SwitchRefused
from coordinator.keyvalue import EtcdRequestError, KeyValueRequests
from coordinator.runtime.atomic_files import (
    PRIVATE,
    open_atomically,
)
from coordinator.runtime.clocks import EventStamp, new_event_stamp
from deploy.clusters import ClusterError, cluster_status, patience
from deploy.clusters.node_client import Control, ControlError
from deploy.operations.promotion_rules import (
    ConcurrentChange,
    check_loss,
    plan_promotion,
    reference_warning,
    split_by_site,
)
from deploy.operations.site_switch import check_site
from deploy.topology import Endpoint, Topology
from kessai_wire.control_pb2 import FenceReply
from node.ledger.commands import Outcome
from node.ledger.services import SETTLEMENT_CURRENCY


@dataclass(frozen=True, slots=True)
class LossReport:
    """A summary of the settlements after `after_index` that a forced promotion discards.

    `amounts_minor` totals the approved ones by currency, and `path` lists all as JSON Lines.
    `possible` counts requests at the end of the log whose outcome is unknown, and
    `max_amounts_minor` includes them.
    """

    after_index: int
    count: int
    approved: int
    possible: int = 0
    amounts_minor: dict[str, int] = field(default_factory=dict)
    path: Path | None = None
    sha256: str = ""
    max_amounts_minor: dict[str, int] = field(default_factory=dict)

    def words(self) -> str:
        """Summarise the payments lost by a forced failover in one line."""
        amounts = sorted(self.max_amounts_minor.items())
        sums = ", ".join(f"{name} {total:,}" for name, total in amounts) or "no amount"
        loss = f"{self.count} settlements above index {self.after_index}, {self.approved} of them "
        loss += f"approved ({sums})"
        if self.possible:
            loss = f"up to {self.approved + self.possible} approved settlements (up to {sums}), "
            loss += f"{self.possible} of them with an unknown outcome"
        return f"{loss}; keys in {self.path} (SHA-256 {self.sha256})"


def write(after_index: int, lines: Iterable[str], path: Path) -> LossReport:
    """Write the ledger records lost by a forced failover durably to `path`; return their totals.

    Raises `OSError` or any error from `lines`, in which case `path` is not created.
    """
    count = approved = possible = 0
    amounts: Counter[str] = Counter()
    max_amounts: Counter[str] = Counter()
    digest = hashlib.sha256()
    path.parent.mkdir(parents=True, exist_ok=True)
    with open_atomically(path, PRIVATE) as file:
        for line in lines:
            record: dict[str, Any] = msgspec.json.decode(line)
            data = line.encode() + b"\n"
            file.write(data)
            digest.update(data)
            currency = str(record.get("currency") or SETTLEMENT_CURRENCY)
            amount_minor = int(record.get("amount_minor", 0))
            if record.get("kind") == "possible":
                possible += 1
                max_amounts[currency] += amount_minor
                continue
            count += 1
            if record.get("outcome") == Outcome.APPROVED:
                approved += 1
                amounts[currency] += amount_minor
    max_amounts.update(amounts)
    report = LossReport(after_index, count, approved, possible, dict(amounts), path)
    return replace(report, sha256=digest.hexdigest(), max_amounts_minor=dict(max_amounts))


_MAX_ATTEMPTS: Final = 3
REPORT_TIMEOUT_S: Final = 600.0

Fence = Callable[[int], Awaitable[Mapping[str, FenceReply]]]
"""Makes every node reject epochs below the given one, and returns the replies by node name."""


class NotFenced(SwitchRefused):
    """Too few replicas of the old site were fenced, so it may still commit if it is running."""


@dataclass(frozen=True, slots=True)
class LossSource:
    """A replica of the old site that can list the lost settlements, those after `after_index`.

    `disk_id` is the disk that was fenced. The same node with another disk is a different replica.
    """

    node: str
    disk_id: str
    after_index: int


@dataclass(frozen=True, slots=True)
class PromotionResult:
    """The outcome of a forced promotion: `to_site` is active as of etcd `revision`.

    `donors` has the most complete log first. `lost` is None if no replica could list the loss.
    """

    from_site: str
    to_site: str
    revision: int
    survivors: tuple[str, ...]
    fenced: bool
    donors: tuple[LossSource, ...]
    lost: LossReport | None = None


async def promote(
    etcd: KeyValueRequests,
    fence: Fence,
    cluster: str,
    sites: Mapping[str, str],
    to: str,
    *,
    by: str,
    off: bool,
    stamp: Callable[[], EventStamp],
    report: Callable[[str], None] = lambda line: None,
    keep_index: int = 0,
) -> PromotionResult:
    """Force site `to` to become the active site, even if it lacks committed log entries.

    `sites` maps nodes to sites. `off` means that an operator confirmed the old site is powered off;
    without it, failed fencing raises `NotFenced`. The operator has agreed to lose only the entries
    after `keep_index`. Also raises `SwitchRefused`, `EtcdRequestError`.
    """

    async def promote_at(epoch: int) -> PromotionResult:
        """Block writes at the old site, then record the standby site as active in etcd.

        This runs while holding the leader key.
        The key blocks elections, so nothing can commit after the fence and escape the loss report.
        """
        fencing = split_by_site(await fence(epoch), sites, to)
        found = await cluster_status.read_records(etcd, cluster)
        configuration = check_loss(found.configuration, to)
        old = configuration.active_site
        fenced = fencing.holds(configuration)
        if not fenced and not off:
            raise NotFenced(
                f"{len(fencing.old) or 'none'} of the replicas of site {old} were fenced, "
                "which is too few: if it is running, it may accept more payments, which would be "
                "lost as well"
            )
        disks = {ReplicaId(each.node, each.disk) for each in found.nodes if each.site == old}
        chosen, after = plan_promotion(configuration, to, fencing, disks)
        if chosen.index < keep_index:
            raise SwitchRefused(
                f"site {to} was at index {keep_index} in the preview, but the replicas that answer "
                f"now have only {chosen.index}: site {old} stays active, no data was discarded. "
                f"Check the nodes of site {to}, and run the command again"
            )
        safe = "fenced" if fenced else f"confirmed to be off by {by}"
        donors = (
            LossSource(node, reply.disk_id, chosen.shared_with(reply))
            for node, reply in fencing.donors()
        )
        try:
            switched = await site_switch.commit_forced_failover(
                etcd,
                cluster,
                found.revision,
                after,
                epoch=epoch,
                by=by,
                why=f"{by} promotes site {to} with loss, from index {chosen.index}; "
                f"the other is {safe}",
                stamp=stamp(),
            )
        except SwitchRefused as problem:
            raise ConcurrentChange(str(problem)) from problem
        return PromotionResult(
            old,
            to,
            switched.revision,
            tuple(sorted(map(str, chosen.survivors))),
            fenced,
            tuple(donors),
        )

    for attempt in range(1, _MAX_ATTEMPTS + 1):
        epoch = await site_switch.seize_leader_key(etcd, cluster, to, by=by, stamp=stamp())
        try:
            return await promote_at(epoch)
        except (Exception, asyncio.CancelledError) as problem:
            # Release the key so that the old site can resume immediately.
            with suppress(EtcdRequestError):
                await site_switch.release_leader_key(etcd, cluster, epoch)
            if not isinstance(problem, ConcurrentChange):
                raise
            if attempt == _MAX_ATTEMPTS:
                raise SwitchRefused(str(problem)) from problem
            report(f"retrying: {problem}")
    raise AssertionError("the last round returns or raises")


async def fence_nodes(endpoints: Mapping[str, Endpoint], epoch: int) -> dict[str, FenceReply]:
    """Ask these nodes to reject leaders below `epoch`, and return their replies."""

    def fence_node(endpoint: Endpoint) -> FenceReply | None:
        """Ask one node to reject the old leader; return its reply, or None if unreachable."""
        with suppress(ControlError), Control(endpoint) as control:
            return control.fence(epoch, timeout_s=2.0)
        return None

    answers = await asyncio.gather(
        *(asyncio.to_thread(fence_node, at) for at in endpoints.values())
    )
    return {name: each for name, each in zip(endpoints, answers, strict=True) if each}


@dataclass
class Promotion:
    """An interactive forced promotion of site `to` by the operator `by`.

    `confirmed(question, site)` returns whether the operator typed that site's name. The loss report
    is written to the directory `keep`.
    """

    topology: Topology
    to: str
    by: str
    confirmed: Callable[[str, str], bool]
    keep: Path
    report: Callable[[str], None]
    began: str = field(default_factory=lambda: time.strftime("%Y%m%d-%H%M%S"))
    """Part of the report's file name, so that earlier reports are not overwritten."""

    def run(self) -> PromotionResult:
        """Run a forced site promotion: preview the loss, confirm, fence, promote and report.

        Raises `SwitchRefused` or `EtcdRequestError`.
        """
        check_site(self.topology, self.to)
        records = cluster_status.read(self.topology)
        configuration = check_loss(records.configuration, self.to)
        old = configuration.active_site
        statuses = cluster_status.poll_nodes(self.topology.control_endpoints, 1.0)
        if cluster_status.ClusterStatus(self.topology, statuses, records).waiting_site == self.to:
            raise SwitchRefused(
                f"site {self.to} has restarted and waits for site {old}, so it would not serve: "
                "run `kessai site resume` first. No data was discarded"
            )
        keep_index, lost_entries = self._preview(configuration, statuses)
        if warning := reference_warning(configuration, lost_entries):
            self.report(warning)
        question = "This data will be lost permanently. Type the name of the site that takes over"
        if not self.confirmed(question, self.to):
            raise SwitchRefused(f"not confirmed: site {old} stays active, no data was discarded")
        try:
            done = self._promote(keep_index, off=False)
        except NotFenced as problem:
            self.report(problem.reason)
            question = f"Is everything in site {old} switched off? Type its name"
            if not self.confirmed(question, old):
                raise SwitchRefused(
                    f"not confirmed that site {old} is off: it stays active, no data was discarded"
                ) from problem
            done = self._promote(keep_index, off=True)
        patience.confirm_change(
            f"Site {self.to} is active. If {self.keep} has no final list of the loss, its preview "
            f"may be too short: keep the disks of site {old}."
        )
        return replace(done, lost=self._report_loss(done))

    @patience.patiently()
    def _promote(self, keep_index: int, *, off: bool) -> PromotionResult:
        """Block writes at the old site, and make the standby site the active one in etcd."""
        topology = self.topology
        sites = {node.name: site.name for site in topology.sites for node in site.nodes}
        return cluster_status.with_etcd(
            topology,
            lambda etcd: promote(
                etcd,
                partial(fence_nodes, topology.control_endpoints),
                topology.cluster,
                sites,
                self.to,
                by=self.by,
                off=off,
                stamp=new_event_stamp,
                report=self.report,
                keep_index=keep_index,
            ),
        )

    def _preview(
        self, configuration: Configuration, statuses: cluster_status.Statuses
    ) -> tuple[int, int]:
        """Print the payments that a forced failover would lose, as far as the old site responds.

        Returns the index up to which nothing is lost, and the number of log entries after it, which
        is 0 if it is unknown.
        """
        old = configuration.active_site
        old_nodes = [each for each in statuses.values() if each and each.site == old]
        new_nodes = [
            each
            for each in statuses.values()
            if each and each.site == self.to
            if ReplicaId(each.node, each.disk_id) not in configuration.given_up
        ]
        if not new_nodes:
            raise SwitchRefused(f"no replica of site {self.to} answers: start its nodes first")
        commit_index = max(each.commit_index for each in new_nodes)
        if old_nodes:
            donor = max(old_nodes, key=lambda each: each.commit_index)
            with suppress(ControlError):
                found = self._fetch_report(
                    donor.node, commit_index, self._loss_report_path(old, "-preview")
                )
                self.report(f"site {self.to} lacks {found.words()}")
                if any(each.role == "leader" and each.serving for each in old_nodes):
                    self.report(
                        f"site {old} is still serving: whatever it settles until it is "
                        f"fenced will be lost too, and is in the final list"
                    )
                return commit_index, donor.commit_index - commit_index
        self.report(
            f"site {old} is unreachable: what site {self.to} lacks cannot be listed. Site "
            f"{self.to} is at index {commit_index}; the commit index of site {old} is unknown"
        )
        return commit_index, 0

    @patience.patiently()
    def _report_loss(self, done: PromotionResult) -> LossReport | None:
        """Write the final loss report from the most complete reachable replica of the old site.

        Returns None, and keeps the preview file, if none is reachable.
        """
        old, caveats = done.from_site, ""
        found: LossReport | None = None
        for donor in done.donors:
            try:
                found = self._fetch_report(
                    donor.node, donor.after_index, self._loss_report_path(old), donor.disk_id
                )
                break
            except (ClusterError, OSError) as problem:
                caveats += f"; {donor.node}, which may have more, gave no report ({problem})"
        if found is not None:
            with suppress(OSError):
                self._loss_report_path(old, "-preview").unlink(missing_ok=True)
        given = found.words() if found else "a loss report: none could be produced"
        why = f"site {self.to} was promoted without {given}{caveats}"
        try:
            cluster_status.record_event(self.topology, self.by, self.to, "given-up", why)
        except EtcdRequestError as problem:
            self.report(f"could not record the event in etcd ({problem}): {why}")
        return found

    def _loss_report_path(self, old: str, which: str = "") -> Path:
        """Return the path of the file that lists the payments lost by this forced failover."""
        return self.keep / f"{old}-to-{self.to}-{self.began}{which}.jsonl"

    def _fetch_report(
        self, node: str, after_index: int, path: Path, disk_id: str = ""
    ) -> LossReport:
        """Fetch the payments that a forced failover loses from `node`, and write them to a file.

        With `disk_id`, the node must be on that disk.
        """
        with Control(self.topology.control_endpoints[node]) as control:
            if disk_id and control.status().disk_id != disk_id:
                raise ClusterError("its disk was replaced")
            return write(after_index, control.since(after_index, timeout_s=REPORT_TIMEOUT_S), path)
