"""The cutover (切替): from an old system to a new one, step by step, and the way back.

Beside the site that settles, the new system has another one. That takes a copy, follows, is
compared, and takes over within a service window; the old servers are replaced last. Where a cutover
stands is kept in etcd: whoever killed a command goes on there, and of two people one takes a step.
"""

from __future__ import annotations

import math
from enum import StrEnum
from typing import Final

import msgspec

from deploy.clusters import ClusterError
from deploy.operations.service_windows import local
from deploy.topology import Topology
from node.ledger.commands import Service
from node.ledger.windows import Act, Window


class Step(StrEnum):
    """The steps, in their order; up to `SWITCH` the old site settles."""

    COPY = "copy"
    FOLLOW = "follow"
    COMPARE = "compare"
    DRY_RUN = "dry-run"
    ANNOUNCE = "announce"
    SWITCH = "switch"
    VERIFY = "verify"
    OBSERVE = "observe"
    COMPLETE = "complete"


STEPS: Final = tuple(Step)

STEP_DESCRIPTIONS: Final = {
    Step.COPY: "the old standby leaves, the new site begins with a copy",
    Step.FOLLOW: "the new site is in sync: approvals are in both sites",
    Step.COMPARE: "all replicas hold the same, three times in a row",
    Step.DRY_RUN: "予行: every guard of the switch is asked, nothing is changed",
    Step.ANNOUNCE: "the service window is ordered, its notice printed",
    Step.SWITCH: "the new site settles, the old one stays in sync",
    Step.VERIFY: "each service sells and takes back, all replicas agree",
    Step.OBSERVE: "the window ends, and trade begins",
    Step.COMPLETE: "new servers in the old site. No way back from here",
}
"""What is so after each step."""

TRIAL_MS: Final = 14 * 24 * 3600 * 1000
"""So long the new site settles before the old servers may go."""

COMPARE_ROUNDS: Final = 3
"""How often all replicas are compared."""

VERIFY_TERMINALS: Final = "TEST"
"""The prefix of the terminal ids from which the verify step pays."""


class StepRecord(msgspec.Struct, frozen=True):
    """A step that was taken, and what came of it."""

    step: Step
    by: str
    at_ms: int
    took_ms: int
    said: str


class Cutover(msgspec.Struct, frozen=True):
    """Where a cutover stands. `old_disks` are those that settled when it was planned, as node/disk.

    `way_back_ms`: how long the way back and a verification took in the rehearsal; 0: there was
    none. `begun` by whom the next step is, or the way back if `returning`; `agreed` who wants the
    old servers replaced. `sold_at_ms`: which payments a verification makes, again if it was killed.
    """

    topology: Topology
    old_site: str
    new_site: str
    old_disks: tuple[str, ...]
    window: Window
    way_back_ms: int
    trial_ms: int = TRIAL_MS
    taken: tuple[StepRecord, ...] = ()
    begun: str = ""
    returning: bool = False
    sold_at_ms: int = 0
    agreed: str = ""

    @property
    def next(self) -> Step | None:
        """The step that comes now; None after the last."""
        return STEPS[len(self.taken)] if len(self.taken) < len(STEPS) else None

    @property
    def back_by_ms(self) -> int:
        """From then on the window does not last for the way back any more, if that takes twice as
        long as in the rehearsal, and as an audit of the real ledger did."""
        audits_ms = sum(each.took_ms for each in self.taken if each.step is Step.COMPARE)
        return self.window.end_ms - 2 * (self.way_back_ms + audits_ms // COMPARE_ROUNDS)

    def refusal(self, now_ms: int) -> str:
        """Why the next step cannot be taken at this time, in words; "" where it can."""
        window = self.window
        match self.next:
            case None:
                return "the cutover is complete"
            case Step.ANNOUNCE if not self.way_back_ms:
                return "nobody has rehearsed it: `kessai cutover rehearse`, then plan it again"
            case Step.ANNOUNCE if now_ms >= window.end_ms:
                return f"{window.id} is over: plan it again, with another window"
            case Step.SWITCH if not window.is_open(now_ms):
                return f"{window.id} does not hold: it begins at {local(window.start_ms)}"
            case Step.SWITCH | Step.VERIFY if now_ms >= self.back_by_ms:
                late = f"it is past {local(self.back_by_ms)}"
                return f"{late}, when the way back had to begin: `kessai cutover back`"
            case Step.COMPLETE if now_ms < (until_ms := self.taken[-1].at_ms + self.trial_ms):
                return f"the new site has to settle until {local(until_ms)} first"
        return ""


def old_system_within(new: Topology, old: Topology) -> Topology:
    """The old system, at the addresses that its nodes have in the new one.

    Raises `ClusterError` for a node that the new one does not have.
    """
    there = {node.name: node for node in new.nodes}
    if missing := [node.name for node in old.nodes if node.name not in there]:
        raise ClusterError(f"the new system has no {', '.join(missing)}")
    sites = tuple(
        msgspec.structs.replace(site, nodes=tuple(there[node.name] for node in site.nodes))
        for site in old.sites
    )
    return msgspec.structs.replace(
        new,
        sites=sites,
        copies_min=old.copies_min,
        coordinators=(),
        switching=old.switching,
        operators=old.operators,
    )


def check(now: Topology, new: Topology, active: str) -> None:
    """Raises `ClusterError` for a new system that this one cannot become."""
    if now.etcd != new.etcd:
        raise ClusterError("the new system has other etcd members: they stay the same in a cutover")
    if {site.name for site in now.sites} != {site.name for site in new.sites} or len(new.sites) < 2:
        raise ClusterError("the new system needs the sites of the old one, and two of them")
    there = {node.name: node for node in new.site(active).nodes}
    for node in now.site(active).nodes:
        if there.get(node.name) != node:
            raise ClusterError(f"{node.name} settles, and is not the same in the new system")
    # The copy step restarts the live nodes with the new settings, and `back` does not undo that.
    if dropped := _services(now, active) - _services(new, active):
        raise ClusterError(
            f"site {active} would stop offering {', '.join(sorted(dropped))} at the copy step: "
            "add them to its `services` in the new topology"
        )
    gateways = {each.name: each for each in new.gateways}
    for before in now.gateways:
        after = gateways.get(before.name, before)
        slower = (after.calls_s or math.inf) < (before.calls_s or math.inf)
        if slower or not set(before.terminals) <= set(after.terminals):
            raise ClusterError(
                f"gateway {before.name} would be restricted at the copy step: keep its `terminals` "
                "and `calls_s` in the new topology, or omit the gateway to carry it over"
            )


def _services(topology: Topology, site: str) -> set[str]:
    return set(topology.site(site).services or Service.__members__)


def check_window(window: Window) -> None:
    """Raises `ClusterError` if `window` would refuse the payments of the verify step."""
    # Every stop lasts until the end of its window.
    if window.stops_it(Act.PAY, (), VERIFY_TERMINALS, window.end_ms - 1):
        raise ClusterError(
            f"{window.id} would refuse the payments of the verify step: "
            f'add "{VERIFY_TERMINALS}" to its `passes`'
        )


def carry_over(now: Topology, new: Topology) -> Topology:
    """Return `new` with the running cluster's name, certificates and any gateways it omits."""
    gateways = {each.name: each for each in (*now.gateways, *new.gateways)}
    return msgspec.structs.replace(
        new, cluster=now.cluster, tls=now.tls, gateways=tuple(gateways.values())
    )
