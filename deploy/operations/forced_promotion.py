"""Promotion of a site that lacks what was settled (X4): what that gives up is shown, and listed.

`promote` is the promotion itself, over any registry and any way to reach nodes; `Promotion` is the
operator's command around it.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from coordinator import site_switch
from coordinator.clocks import Stamp, stamp
from coordinator.configuration import ReplicaId, SwitchRefused
from coordinator.keyvalue import Registry, RegistryError
from deploy.clusters import ClusterError, cluster_status
from deploy.clusters.node_client import Control, ControlError
from deploy.operations.promotion_rules import (
    ConcurrentChange,
    check_loss,
    plan_promotion,
    split_by_site,
)
from deploy.operations.site_switch import check_site
from deploy.topology import Endpoint, Topology
from kessai_wire.control_pb2 import FenceReply
from node.ledger.commands import Outcome
from node.ledger.services import SETTLEMENT_CURRENCY


@dataclass(frozen=True, slots=True)
class LossReport:
    """Settlements above `after_index`: how many, the approved ones among them with their amounts by
    currency (in minor units), and the file with every one of them, one JSON object a line.

    `possible`: requests at the end of that replica's log of which it cannot know whether they were
    settled; they are in the file, and in no sum.
    """

    after_index: int
    count: int
    approved: int
    possible: int = 0
    amounts_minor: dict[str, int] = field(default_factory=dict)
    path: Path | None = None
    sha256: str = ""

    def words(self) -> str:
        """In one sentence, for a person and for the books."""
        sums = ", ".join(f"{name} {total:,}" for name, total in sorted(self.amounts_minor.items()))
        perhaps = (
            f", and {self.possible} requests more that may have been settled"
            if self.possible
            else ""
        )
        return (
            f"{self.count} settlements above index {self.after_index}, {self.approved} of them "
            f"approved ({sums or 'no amount'}){perhaps}; keys in {self.path} "
            f"(SHA-256 {self.sha256})"
        )


def write(after_index: int, lines: Iterable[str], path: Path) -> LossReport:
    """Write the records to `path` (durably: they are for the books) and add them up.

    Raises what reading `lines` raises, and `OSError`; the file is then not there.
    """
    count = approved = possible = 0
    amounts: dict[str, int] = {}
    digest = hashlib.sha256()
    path.parent.mkdir(parents=True, exist_ok=True)
    incomplete = path.with_suffix(".incomplete")
    with incomplete.open("wb") as file:
        for line in lines:
            record: dict[str, Any] = msgspec.json.decode(line)
            data = line.encode() + b"\n"
            file.write(data)
            digest.update(data)
            if record.get("kind") == "possible":
                possible += 1
                continue
            count += 1
            if record.get("outcome") == Outcome.APPROVED:
                approved += 1
                currency = str(record.get("currency") or SETTLEMENT_CURRENCY)
                amounts[currency] = amounts.get(currency, 0) + int(record.get("amount_minor", 0))
        file.flush()
        os.fsync(file.fileno())
    incomplete.rename(path)
    return LossReport(after_index, count, approved, possible, amounts, path, digest.hexdigest())


_ROUNDS: Final = 3
_LIST_S: Final = 600.0

Fence = Callable[[int], Awaitable[Mapping[str, FenceReply]]]
"""Asks every node to obey nobody below an epoch; the answers by name, without the silent ones."""


class NotFenced(SwitchRefused):
    """Too few replicas of the old site vowed: it may settle on, unless it is off."""


@dataclass(frozen=True, slots=True)
class LossSource:
    """A node of the old site that can list what is given up: all it settled above `after_index`. It
    vowed on `disk_id`; with another disk it is another replica."""

    node: str
    disk_id: str
    after_index: int


@dataclass(frozen=True, slots=True)
class PromotionResult:
    """`to_site` is active since `revision`. `donors`: the one with the most comes first. `lost` is
    None where nobody could make the list."""

    from_site: str
    to_site: str
    revision: int
    survivors: tuple[str, ...]
    fenced: bool
    donors: tuple[LossSource, ...]
    lost: LossReport | None = None


async def promote(
    registry: Registry,
    fence: Fence,
    cluster: str,
    sites: Mapping[str, str],
    to: str,
    *,
    by: str,
    off: bool,
    stamp: Callable[[], Stamp],
    say: Callable[[str], None] = lambda line: None,
) -> PromotionResult:
    """Make `to` the active site, whatever it lacks. `sites` has the site of every node; `off`: a
    person vouches that the old site is.

    Raises `SwitchRefused` (`NotFenced` where it may help to vouch) and `RegistryError`.
    """

    async def at(epoch: int) -> PromotionResult:
        """With the leader key in our hand, at `epoch`, nobody leads anew: after the fence nothing
        is settled that is not in the list."""
        fencing = split_by_site(await fence(epoch), sites, to)
        found = await cluster_status.read_records(registry, cluster)
        configuration = check_loss(found.configuration, to)
        old = configuration.active_site
        fenced = fencing.holds(configuration)
        if not fenced and not off:
            raise NotFenced(
                f"{len(fencing.old) or 'none'} of the replicas of site {old} vowed to settle "
                "nothing more, which is too few: if it runs, it may settle on, and that would be "
                "lost as well"
            )
        disks = {ReplicaId(each.node, each.disk) for each in found.nodes if each.site == old}
        ends, after = plan_promotion(configuration, to, fencing, disks)
        safe = "fenced" if fenced else f"confirmed to be off by {by}"
        donors = (
            LossSource(node, vow.disk_id, ends.shared_with(vow)) for node, vow in fencing.donors()
        )
        try:
            switched = await site_switch.promote_with_loss(
                registry,
                cluster,
                found.revision,
                after,
                epoch=epoch,
                by=by,
                why=f"{by} promotes site {to} with loss, from index {ends.index}; "
                f"the other is {safe}",
                stamp=stamp(),
            )
        except SwitchRefused as problem:
            raise ConcurrentChange(str(problem)) from problem
        return PromotionResult(
            old,
            to,
            switched.revision,
            tuple(sorted(map(str, ends.survivors))),
            fenced,
            tuple(donors),
        )

    for attempt in range(1, _ROUNDS + 1):
        epoch = await site_switch.take_key(registry, cluster, to, by=by, stamp=stamp())
        try:
            return await at(epoch)
        except (Exception, asyncio.CancelledError) as problem:
            # So that the old site can go on at once; it would find out by itself, but later.
            with suppress(RegistryError):
                await site_switch.return_key(registry, cluster, epoch)
            if not isinstance(problem, ConcurrentChange):
                raise
            if attempt == _ROUNDS:
                raise SwitchRefused(str(problem)) from problem
            say(f"again: {problem}")
    raise AssertionError("the last round returns or raises")


@dataclass
class Promotion:
    """One promotion of `to` by `by`; `keep` is the folder for the list of what is lost.

    `confirmed` asks a person a question, who says yes by typing the name of a site.
    """

    topology: Topology
    to: str
    by: str
    confirmed: Callable[[str, str], bool]
    keep: Path
    say: Callable[[str], None]
    began: str = field(default_factory=lambda: time.strftime("%Y%m%d-%H%M%S"))
    """Names the list: those of earlier promotions are never written over."""

    def run(self) -> PromotionResult:
        """Show, ask, fence, promote, list. Raises `SwitchRefused`, `RegistryError`."""
        check_site(self.topology, self.to)
        configuration = cluster_status.read(self.topology).configuration
        old = check_loss(configuration, self.to).active_site
        self._show(old)
        question = "This is given up for good. Type the name of the site that takes over"
        if not self.confirmed(question, self.to):
            raise SwitchRefused(f"not confirmed: site {old} stays active, nothing was given up")
        try:
            done = self._promote(off=False)
        except NotFenced as problem:
            self.say(problem.reason)
            question = f"Is everything in site {old} switched off? Type its name"
            if not self.confirmed(question, old):
                raise SwitchRefused(
                    f"not confirmed that site {old} is off: it stays active, nothing was given up"
                ) from problem
            done = self._promote(off=True)
        return replace(done, lost=self._list(done))

    def _promote(self, *, off: bool) -> PromotionResult:
        topology = self.topology
        sites = {node.name: site.name for site in topology.sites for node in site.nodes}
        return cluster_status.with_etcd(
            topology,
            lambda registry: promote(
                registry,
                self._fence,
                topology.cluster,
                sites,
                self.to,
                by=self.by,
                off=off,
                stamp=stamp,
                say=self.say,
            ),
        )

    async def _fence(self, epoch: int) -> dict[str, FenceReply]:
        def ask(endpoint: Endpoint) -> FenceReply | None:
            with suppress(ControlError), Control(endpoint) as control:
                return control.fence(epoch, timeout_s=2.0)
            return None

        endpoints = self.topology.control_endpoints
        answers = await asyncio.gather(*(asyncio.to_thread(ask, at) for at in endpoints.values()))
        return {name: each for name, each in zip(endpoints, answers, strict=True) if each}

    def _show(self, old: str) -> None:
        """What would be lost as things stand, from whoever in the old site can be asked."""
        statuses = cluster_status.poll_nodes(self.topology.control_endpoints, 1.0)
        there = [each for each in statuses.values() if each and each.site == old]
        here = [each for each in statuses.values() if each and each.site == self.to]
        if not here:
            raise SwitchRefused(f"no replica of site {self.to} answers: start its nodes first")
        has = max(each.commit_index for each in here)
        if there:
            donor = max(there, key=lambda each: each.commit_index)
            with suppress(ControlError):
                found = self._list_from(donor.node, has, self._path(old, "-preview"))
                self.say(f"site {self.to} lacks {found.words()}")
                if any(each.role == "leader" and each.serving for each in there):
                    self.say(
                        f"site {old} settles at this moment: whatever it settles until it is "
                        f"fenced will be lost too, and is in the final list"
                    )
                return
        self.say(
            f"nobody in site {old} can be asked: what site {self.to} lacks cannot be listed. Site "
            f"{self.to} has what was settled up to index {has}; how far site {old} came is unknown"
        )

    def _list(self, done: PromotionResult) -> LossReport | None:
        """From the old site's replica that has all that was ever settled there. None if nobody can
        be asked: what was shown before is then all that there is, under its own name."""
        old, short = done.from_site, ""
        found: LossReport | None = None
        for donor in done.donors:
            try:
                found = self._list_from(
                    donor.node, donor.after_index, self._path(old), donor.disk_id
                )
                break
            except (ClusterError, OSError) as problem:
                short += f"; {donor.node}, which may have had more, could not be asked ({problem})"
        if found is not None:
            with suppress(OSError):
                self._path(old, "-preview").unlink(missing_ok=True)
        given = found.words() if found else "what cannot be listed: nobody there can be asked"
        why = f"site {self.to} was promoted without {given}{short}"
        try:
            cluster_status.record_event(self.topology, self.by, self.to, "given-up", why)
        except RegistryError as problem:
            self.say(f"not on record in etcd ({problem}): {why}")
        return found

    def _path(self, old: str, which: str = "") -> Path:
        return self.keep / f"{old}-to-{self.to}-{self.began}{which}.jsonl"

    def _list_from(self, node: str, after_index: int, path: Path, disk_id: str = "") -> LossReport:
        """`disk_id`, where given, is the one that must answer: a node may be back with another."""
        with Control(self.topology.control_endpoints[node]) as control:
            if disk_id and control.status().disk_id != disk_id:
                raise ClusterError("it has another disk now")
            return write(after_index, control.since(after_index, timeout_s=_LIST_S), path)
