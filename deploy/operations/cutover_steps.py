"""Taking the steps of a cutover at a cluster, and the way back (deploy/operations/cutover.py)."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from coordinator.configuration import SwitchRefused, switch_refusal
from coordinator.keyvalue import Get, Put, Registry, Unchanged
from coordinator.records import Keys
from deploy.clusters import ClusterError, cluster_status
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus, leader_of
from deploy.operations import service_windows, site_switch
from deploy.operations.audit import ClusterAudit, audit
from deploy.operations.cutover import (
    COMPARE_ROUNDS,
    STEP_DESCRIPTIONS,
    STEPS,
    TRIAL_MS,
    Cutover,
    Step,
    StepRecord,
    carry_over,
    check,
    check_window,
)
from deploy.operations.service_windows import local
from deploy.topology import Topology
from node.ledger.windows import Window, Windows, decode_windows

_LAG_MAX: Final = 50
_WAIT_S: Final = 300.0
_LOOK_EVERY_S: Final = 0.1


@dataclass
class CutoverRunner:
    """Whoever takes steps at `cluster`. `by` stands in the records.

    `sell` has each service sell and take back, and returns what was refused; asked again with the
    same time, it sells nothing new.
    """

    cluster: Cluster
    by: str
    sell: Callable[[int], Sequence[str]]
    say: Callable[[str], None] = lambda line: None

    # What is planned ----------------------------------------------------------------------------

    def plan(
        self,
        new: Topology,
        window: Window,
        way_back_ms: int,
        *,
        trial_ms: int = TRIAL_MS,
    ) -> Cutover:
        """Check what can be known now, and write the plan down. Of one that was planned before, the
        steps up to the notice stay taken. Starts nothing. Raises `ClusterError`."""
        now, leader = self.cluster.topology, self._leader()
        before, revision = self._read()
        if before is not None and before.next is None:
            before = None  # it is over
        settle = [node.name for node in now.site(leader.active_site).nodes]
        if before is not None and before.taken:
            settle = _nodes(before.old_disks)  # the others are not there yet
            switched = len(before.taken) > STEPS.index(Step.SWITCH)
            if switched or leader.active_site != before.old_site:
                raise ClusterError("one is under way: go on with it, or go back first")
        elif now.sites == new.sites:
            raise ClusterError("this is the new system already: nothing is left to do")
        if before is not None and before.begun:
            raise ClusterError(f"{before.begun} is taking a step: go on with it, or go back first")
        check(now, new, leader.active_site)
        check_window(window)
        if away := set(settle) - set(_nodes(leader.in_sync)):
            raise ClusterError(f"{', '.join(sorted(away))} not in sync: mend that first")
        cutover = Cutover(
            carry_over(now, new),
            leader.active_site,
            next(site.name for site in new.sites if site.name != leader.active_site),
            leader.in_sync,
            window,
            way_back_ms,
            trial_ms,
        )
        if before is not None:
            self._withdraw(before.window)
            if before.topology == cutover.topology:
                kept = before.taken[: STEPS.index(Step.ANNOUNCE)]
                cutover = msgspec.structs.replace(cutover, taken=kept, old_disks=before.old_disks)
        self._write(cutover, revision)
        return cutover

    def read(self) -> Cutover:
        """Where it stands. Raises `ClusterError` where none is planned."""
        return self._planned()[0]

    # Steps --------------------------------------------------------------------------------------

    def next(self, *, instead: bool = False) -> StepRecord:
        """Take the next step, or go on with it. `instead`: of somebody else, whose command has
        ended. Raises `ClusterError` saying why not, or what has to be so first."""
        cutover, revision = self._planned()
        if cutover.returning:
            raise ClusterError("the way back has begun: `kessai cutover back` goes on with it")
        now_ms, windows = self._clock()
        if cutover.next is Step.SWITCH and not _ordered(windows, cutover.window):
            raise ClusterError(
                f"{cutover.window.id} is not ordered any more: go back, then on again"
            )
        if refused := cutover.refusal(now_ms) or self._wrong_site(cutover):
            raise ClusterError(refused)
        step = cutover.next
        assert step is not None, "else it was refused"
        self._must_be_mine(cutover, instead)
        if step is Step.COMPLETE and cutover.agreed in ("", self.by) and not cutover.begun:
            self._write(msgspec.structs.replace(cutover, agreed=self.by), revision)
            raise ClusterError(
                f"{self.by} agrees to replace the old servers, from where there is no way back; "
                "another person has to take this step"
            )
        self.say(f"{step}: {STEP_DESCRIPTIONS[step]}")
        cutover = msgspec.structs.replace(cutover, sold_at_ms=cutover.sold_at_ms or now_ms)
        revision = self._write(msgspec.structs.replace(cutover, begun=self.by), revision)
        began = time.monotonic()
        try:
            said = self._take(step, cutover)
        except ClusterError:  # its payments were taken back, and would be refused from now on
            again = msgspec.structs.replace(cutover, begun=self.by, sold_at_ms=0)
            self._write(again, revision)
            raise
        took_ms = int((time.monotonic() - began) * 1000)
        taken = StepRecord(step, self.by, now_ms, took_ms, said)
        done = msgspec.structs.replace(
            cutover, taken=(*cutover.taken, taken), begun="", sold_at_ms=0
        )
        self._write(done, revision)
        return taken

    def _wrong_site(self, cutover: Cutover) -> str:
        """Another site may have taken over since the last step. Why that keeps the next one from
        being taken, in words."""
        step, leader = cutover.next, self._leader()
        if step is Step.SWITCH and cutover.begun:
            return ""  # it may have been made
        late = step in (Step.VERIFY, Step.OBSERVE, Step.COMPLETE)
        wanted = cutover.new_site if late else cutover.old_site
        if leader.active_site != wanted:
            first = "kessai cutover back"
            if step is Step.COMPLETE and cutover.begun:  # there is no way back any more
                first = f"kessai site switch --to {wanted}"
            return f"site {leader.active_site} settles, not {wanted}: `{first}` first"
        if step is Step.COMPLETE and leader.mode != "in sync":
            return f"site {cutover.old_site} is not in sync: wait for it, or mend it"
        return ""

    def _take(self, step: Step, cutover: Cutover) -> str:
        """Each step can be taken again from its beginning: a command may have been killed."""
        match step:
            case Step.COPY:
                return self._copy(cutover)
            case Step.FOLLOW:
                return self._follow(cutover)
            case Step.COMPARE:
                return self._compare(cutover, COMPARE_ROUNDS)
            case Step.DRY_RUN:
                return self._ask_guards(cutover.new_site)
            case Step.ANNOUNCE:
                self._order(lambda now, _: _with(now, cutover.window))
                notice = service_windows.notice(cutover.window)
                return f"{cutover.window.id} is ordered; to the shops:\n\n{notice}"
            case Step.SWITCH:
                return self._switch(cutover.new_site)
            case Step.VERIFY:
                if refused := self.sell(cutover.sold_at_ms):
                    raise ClusterError(f"not every service works: {'; '.join(refused)}")
                return self._compare(cutover, 1)
            case Step.OBSERVE:
                self._withdraw(cutover.window)
                return f"trade until {local(self._clock()[0] + cutover.trial_ms)}"
            case Step.COMPLETE:
                return self._complete(cutover)

    def _copy(self, cutover: Cutover) -> str:
        cluster, new = self.cluster, cutover.topology
        beside = [node.name for node in new.site(cutover.new_site).nodes]
        # Another machine takes the place of the old standby: it begins with an empty disk.
        before = [name for name in beside if name in cluster.running()]
        if before:
            cluster.stop(before)
        for name in before:
            cluster.replace_disk(name)
        cluster.become(new)
        leader = self._leader().node
        for name in sorted(_nodes(cutover.old_disks), key=lambda name: name == leader):
            self._restart(name)  # it learns of the new site
        cluster.start(beside)
        return f"{', '.join(beside)} have begun with empty disks"

    def _follow(self, cutover: Cutover) -> str:
        site = cutover.topology.site(cutover.new_site)
        self._await(f"site {site.name} to be in sync", lambda leader: _all_there(leader, site.name))
        watchers = [each.name for each in cutover.topology.coordinators]
        if running := [name for name in watchers if name in self.cluster.running()]:
            self.cluster.stop(running)  # they learn of the new nodes
        if watchers:
            self.cluster.start(watchers)
        return f"{', '.join(node.name for node in site.nodes)} count"

    def _ask_guards(self, to: str) -> str:
        configuration = cluster_status.read(self.cluster.topology).configuration
        if configuration is None or (refused := switch_refusal(configuration, to)):
            raise ClusterError(refused if configuration else "etcd has no configuration")
        return f"site {to} could take over now"

    def _compare(self, cutover: Cutover, rounds: int) -> str:
        """All that hold the ledger: the new site, and who settled before."""
        found: ClusterAudit | None = None
        names = [node.name for node in cutover.topology.site(cutover.new_site).nodes]
        names += _nodes(cutover.old_disks)
        endpoints = self.cluster.topology.control_endpoints
        for _ in range(rounds):
            found = audit({name: endpoints[name] for name in names}, full=False)
            if not found.ok:
                why = [*found.problems, *(f"{name}: {why}" for name, why in found.silent.items())]
                raise ClusterError(f"the replicas are not the same: {'; '.join(why)}")
        assert found is not None, "there is a round"
        return f"{len(names)} replicas agree at entry {found.index:,}"

    def _switch(self, to: str) -> str:
        leader = leader_of(self.cluster.statuses())
        if leader is not None and leader.active_site == to:
            return f"site {to} settles already"
        try:
            moved = site_switch.switch(self.cluster.topology, to, by=self.by, say=self.say)
        except SwitchRefused as problem:
            raise ClusterError(str(problem)) from problem
        return f"{moved.leader} leads in site {to} after {moved.took_ms} ms"

    def _complete(self, cutover: Cutover) -> str:
        cluster, new = self.cluster, cutover.topology
        names = [node.name for node in new.site(cutover.old_site).nodes]
        for name in names:
            cluster.start([name])  # and so it says which disk it has
            status = cluster.statuses()[name]
            if status is None:
                raise ClusterError(f"{name} does not answer")
            if status.replica in cutover.old_disks:
                cluster.stop([name])
                cluster.replace_disk(name)
                cluster.start([name])
            self._await(f"{name} to be in sync", partial(_counts, name))
        with self._control() as control:
            reply = control.finish_upgrade(new.copies_min)
        if reply.refused:
            raise ClusterError(f"copies_min stays as it is: {reply.refused}")
        return f"{', '.join(names)} are new servers, copies_min is {new.copies_min}"

    # The way back -------------------------------------------------------------------------------

    def back(self, *, instead: bool = False) -> str:
        """The old site settles, and the window ends: the plan is for its reserve date then.

        `instead` as for `next`. Raises `ClusterError` where there is no way back, or not yet.
        """
        cutover, revision = self._planned()
        replacing = cutover.next is Step.COMPLETE and cutover.begun and not cutover.returning
        if cutover.next is None or replacing:
            raise ClusterError("there is no way back: the old servers are being replaced")
        self._must_be_mine(cutover, instead)
        window = cutover.window
        if not cutover.returning and window.reserve_ms and self._is_due(cutover):
            window = service_windows.postponed(window)
        # Written first: whoever goes on with it knows the next date.
        begun = msgspec.structs.replace(cutover, begun=self.by, returning=True, window=window)
        revision = self._write(begun, revision)
        try:
            said = self._switch(cutover.old_site)
        except ClusterError:  # the new site goes on
            self._write(msgspec.structs.replace(cutover, begun="", returning=False), revision)
            raise
        self._withdraw(window)
        kept = cutover.taken[: STEPS.index(Step.COMPARE)]  # the new site goes on following
        done = msgspec.structs.replace(begun, taken=kept, begun="", returning=False, agreed="")
        self._write(done, revision)
        moved = cutover.returning or window != cutover.window
        return f"{said}; again {local(window.start_ms)}" if moved else said

    # Inside -------------------------------------------------------------------------------------

    def _planned(self) -> tuple[Cutover, int]:
        """And its revision; the window is as it was extended or postponed since it was ordered."""
        cutover, revision = self._read()
        if cutover is None:
            raise ClusterError("no cutover is planned: `kessai cutover plan`")
        announced = len(cutover.taken) > STEPS.index(Step.ANNOUNCE) and not cutover.returning
        if announced:
            with suppress(ClusterError):  # nobody leads who could say
                for window in _ordered(self._clock()[1], cutover.window):
                    cutover = msgspec.structs.replace(cutover, window=window)
        return cutover, revision

    def _is_due(self, cutover: Cutover) -> bool:
        """Is the window ordered, and not over?"""
        try:
            now_ms, windows = self._clock()
        except ClusterError:  # nobody leads who could say
            return len(cutover.taken) > STEPS.index(Step.ANNOUNCE)
        return any(each.end_ms > now_ms for each in _ordered(windows, cutover.window))

    def _must_be_mine(self, cutover: Cutover, instead: bool) -> None:
        if cutover.begun not in ("", self.by) and not instead:
            what = "going back" if cutover.returning else f"taking the step {cutover.next}"
            raise ClusterError(
                f"{cutover.begun} is {what}; if that command has ended, the same with --instead "
                "goes on with it"
            )

    def _restart(self, name: str) -> None:
        self.cluster.stop([name])
        self.cluster.start([name])
        self._await(f"{name} to be in sync", partial(_counts, name))

    def _leader(self) -> NodeStatus:
        found = self.cluster.wait(
            lambda: leader_of(self.cluster.statuses()), site_switch.LEADER_GRACE_S, _LOOK_EVERY_S
        )
        if found is None:
            raise ClusterError("nobody settles: see `kessai status`")
        return found

    def _control(self) -> Control:
        return Control(self.cluster.topology.control_endpoints[self._leader().node])

    def _await(self, what: str, there: Callable[[NodeStatus], bool]) -> None:
        def look() -> bool:
            leader = leader_of(self.cluster.statuses())
            return leader is not None and there(leader)

        if not self.cluster.wait(look, _WAIT_S, _LOOK_EVERY_S):
            raise ClusterError(f"waited {_WAIT_S:.0f} s in vain for {what}")

    def _clock(self) -> tuple[int, Windows]:
        """The time that service windows go by, and those that are ordered."""
        with self._control() as control:
            reply = control.windows()
        return reply.now_ms, decode_windows(reply.windows)

    def _order(self, change: Callable[[Windows, int], tuple[Window, ...]]) -> None:
        with self._control() as control:
            service_windows.order(control, change)

    def _withdraw(self, window: Window) -> None:
        """End this window, or have it never begin."""
        now_ms, windows = self._clock()
        due = [each for each in _ordered(windows, window) if each.end_ms > now_ms]
        if not due:
            return

        def change(now: Windows, now_ms: int) -> tuple[Window, ...]:
            if due[0].is_open(now_ms):
                return _with(now, msgspec.structs.replace(due[0], end_ms=now_ms))
            return _without(now, window)

        self._order(change)

    def _read(self) -> tuple[Cutover | None, int]:
        """And the revision that it was written at."""
        key = Keys(self.cluster.topology.cluster).cutover

        async def read(registry: Registry) -> tuple[Cutover | None, int]:
            found = (await registry.transact((), (Get(key),))).found.get(key)
            if found is None:
                return None, 0
            return msgspec.json.decode(found.value, type=Cutover), found.mod_revision

        return cluster_status.with_etcd(self.cluster.topology, read)

    def _write(self, cutover: Cutover, revision: int) -> int:
        """In place of what was there at `revision`; the new one. Raises `ClusterError`."""
        key = Keys(self.cluster.topology.cluster).cutover
        put = Put(key, msgspec.json.encode(cutover))
        outcome = cluster_status.with_etcd(
            self.cluster.topology,
            lambda registry: registry.transact((Unchanged(key, revision),), (put,)),
        )
        if not outcome.succeeded:
            raise ClusterError("somebody else has taken a step meanwhile: `kessai cutover status`")
        return outcome.revision


def _nodes(replicas: Iterable[str]) -> list[str]:
    """The nodes of these disks, written node/disk."""
    return [replica.partition("/")[0] for replica in replicas]


def _ordered(windows: Windows, window: Window) -> list[Window]:
    """The window as it is in force; nothing if it is not."""
    return [each for each in windows.windows if each.id == window.id]


def _counts(name: str, leader: NodeStatus) -> bool:
    return name in _nodes(leader.counted)


def _all_there(leader: NodeStatus, site: str) -> bool:
    """Does every node of a standby site count, and is it close?"""
    peers = [peer for peer in leader.peers if peer.site == site]
    return all(peer.replica in leader.counted and peer.lag <= _LAG_MAX for peer in peers)


def _with(now: Windows, window: Window) -> tuple[Window, ...]:
    return (*_without(now, window), window)


def _without(now: Windows, window: Window) -> tuple[Window, ...]:
    return tuple(each for each in now.windows if each.id != window.id)
