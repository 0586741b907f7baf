"""The monitor loop: probe every node, publish a report, apply the failover policy to all reports.

Each node has its own probe task, so a timeout delays no other. The rest runs in sequential rounds,
so few requests wait for a slow etcd. Coordinators have no leader: any that sees a majority sends
the guarded transaction, and only one succeeds.

Normally only the leader is probed often. When it is unavailable or slow, all nodes are,
and rounds become more frequent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from coordinator.clocks import AwakeClock, EventStamp, wait_for_event
from coordinator.configuration import Configuration, SwitchRefused
from coordinator.event_log import EventRecorder
from coordinator.journal import NO_FACTS
from coordinator.keyvalue import EtcdRequestError, Get, KeyValueStore, Outcome, OutcomeUnknown, Put
from coordinator.monitor.failover_policy import (
    HUNG_FACTOR,
    Decision,
    decide,
    describe_outage,
    patience_ms,
)
from coordinator.monitor.probe import Probe, ProbeChannel
from coordinator.monitor.settings import CoordinatorSettings, MonitoredNode
from coordinator.monitor.site_health import ProbeResult, ReportTracker, SiteHealth
from coordinator.records import Keys, ReportRecord
from coordinator.settings import path_addresses
from coordinator.site_switch import switch
from coordinator.transactions import seen_in_outcome

REPORT_MS: Final = 300
"""Interval between rounds while a fault is suspected, unless etcd takes longer."""

HEALTHY_REPORT_MS: Final = 1000
"""Interval between rounds while the cluster is healthy."""

VOTE_REPORT_MS: Final = 100
"""Interval between rounds during the first `VOTE_RUSH_MS` of a vote for failover.

A report without a response is sent again as often: etcd drops requests when its own leader is lost
with the site, and waiting for their deadline would outlast etcd's election.
"""

VOTE_RUSH_MS: Final = 1500

FOLLOWER_PROBE_MS: Final = 3000
"""Probe interval for non-leaders while the cluster is healthy."""

CLOCK_POLL_MS: Final = 50
"""How often the `AwakeClock` is read during a suspected fault; otherwise half as often."""


class Monitor:
    """A coordinator's main loop: probes the nodes, reports to etcd and triggers site failover.

    Call `run` once, on the event loop that created it. `log` is `Journal.say`, and `dial` connects
    to a node's payment port.
    """

    def __init__(
        self,
        settings: CoordinatorSettings,
        registry: KeyValueStore,
        recorder: EventRecorder,
        log: Callable[..., None],
        dial: Callable[[str], ProbeChannel],
        stamp: Callable[[], EventStamp],
    ) -> None:
        self._settings = settings
        self._switching = settings.switching
        self._registry = registry
        self._recorder = recorder
        self._log = log
        self._dial = dial
        self._stamp = stamp
        self._keys = Keys(settings.cluster)
        self._awake = AwakeClock(asyncio.get_running_loop().time, CLOCK_POLL_MS)
        self._health = SiteHealth(
            {node.node: node.site for node in settings.nodes},
            self._switching.agree_ms,
            self._awake.now_ms(),
        )
        self._reports = ReportTracker(self._switching.fresh_ms)
        self._away_since_ms: float | None = None
        self._configuration: Configuration | None = None
        self._trouble = asyncio.Event()
        self._urgent = asyncio.Event()
        self._says = "monitoring started"
        self._proposal = ""
        self._told = ""  # the event kind last recorded
        self._complained = False
        self._paused = False

    async def run(self) -> None:
        """Probe, report and act until cancelled. Any exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            for node in self._settings.nodes:
                tasks.create_task(self._watch(node))
            tasks.create_task(self._rounds())
            tasks.create_task(self._stay_awake())

    async def _watch(self, node: MonitoredNode) -> None:
        """Probe one node repeatedly."""

        def late(answer: ProbeResult) -> None:
            now_ms = self._awake.now_ms()
            self._health.saw(node.node, answer, now_ms, now_ms)
            self._weigh()

        lines = [self._dial(each) for each in path_addresses(node.terminals, node.paths)]
        probe = Probe(lines, self._switching.probe_deadline_ms, late)
        loop = asyncio.get_running_loop()
        try:
            while True:
                begun_ms, asked_ms = _now_ms(), self._awake.now_ms()
                serves = self._health.serves(node.node)
                alarm = loop.call_later(probe.late_s, self._warn, True) if serves else None
                answer = await probe.ask(all_paths=self._is_in_doubt(node))
                if alarm is not None:
                    alarm.cancel()
                self._health.saw(node.node, answer, asked_ms, self._awake.now_ms())
                self._weigh()
                await _until(begun_ms + max(self._probe_interval_ms(answer), 2000 * probe.usual_s))
                if not self._health.serves(node.node):
                    await _until(begun_ms + FOLLOWER_PROBE_MS, self._trouble)
        finally:
            await probe.close()

    def _is_in_doubt(self, node: MonitoredNode) -> bool:
        """Whether the node may have failed together with a leader that is late or unavailable."""
        return self._trouble.is_set() and node.site == self._health.active_site

    def _probe_interval_ms(self, last: ProbeResult) -> float:
        """`probe_ms`, or less if the silence that a follower reported reaches a timeout sooner."""
        agree_ms, probe_ms = self._switching.agree_ms, self._switching.probe_ms
        for timeout_ms in (agree_ms, HUNG_FACTOR * agree_ms):
            if 0 < last.leader_silent_ms < timeout_ms:
                return min(probe_ms, timeout_ms - last.leader_silent_ms + CLOCK_POLL_MS / 10)
        return probe_ms

    def _weigh(self) -> None:
        """Adjust the probe and health-check rates to the current state."""
        self._warn(not self._health.served or self._away_since_ms is not None)
        self._registry.watch_closely(self._trouble.is_set())
        self._check_outage()

    def _warn(self, trouble: bool) -> None:
        """Turn frequent probing on or off."""
        if trouble:
            self._trouble.set()
        else:
            self._trouble.clear()

    def _check_outage(self) -> None:
        """Start a round at once if this location has a new vote for failover."""
        if self._trouble.is_set() and not self._complained and self._configuration is not None:
            now_ms = self._awake.now_ms()
            if describe_outage(self._health.view(now_ms), self._configuration, self._switching):
                self._health.record_vote(now_ms)
                self._urgent.set()

    def _has_recent_vote(self) -> bool:
        return self._health.voting_ms(self._awake.now_ms()) < VOTE_RUSH_MS

    async def _stay_awake(self) -> None:
        """Poll the pause-aware clock, and start a round as soon as an outage is detected."""
        while True:
            begun_ms = _now_ms()
            self._awake.now_ms()
            self._check_outage()
            await asyncio.sleep(CLOCK_POLL_MS / 1000)
            await _until(begun_ms + 2 * CLOCK_POLL_MS, self._trouble)

    async def _rounds(self) -> None:
        while True:
            begun_ms = _now_ms()
            self._urgent.clear()
            try:
                await self._round()
            except EtcdRequestError as problem:
                self._etcd_is_away(str(problem), begun_ms)
                await _until(begun_ms + self._round_interval_ms())
            await _until(begun_ms + self._round_interval_ms(), self._urgent)
            await _until(begun_ms + HEALTHY_REPORT_MS, self._trouble)

    def _round_interval_ms(self) -> float:
        return VOTE_REPORT_MS if self._has_recent_vote() else REPORT_MS

    async def _publish(self) -> Outcome:
        """Write our report and read the cluster's state. Raises `EtcdRequestError`."""
        keys, own = self._keys, self._keys.report(self._settings.place)
        reads = (Get(keys.configuration), Get(keys.leader), Get(keys.pause))
        requests: list[asyncio.Task[Outcome]] = []
        try:
            while not (done := [each for each in requests if each.done()]):
                if not requests or self._has_recent_vote():
                    self._check_outage()
                    operations = (Put(own, self._report().to_json()), *reads)
                    requests.append(asyncio.create_task(self._registry.transact((), operations)))
                await asyncio.wait(
                    requests, timeout=VOTE_REPORT_MS / 1000, return_when=asyncio.FIRST_COMPLETED
                )
            return done[-1].result()
        finally:
            for request in requests:
                if not request.cancel() and not request.cancelled():
                    request.exception()  # superseded by the result above

    async def _round(self) -> None:
        """Publish our report, read the others and act on them. Raises `EtcdRequestError`."""
        keys = self._keys
        outcome = await self._publish()
        self._paused = keys.pause in outcome.found
        listing = await self._registry.list(keys.reports)
        self._etcd_is_back()
        seen = seen_in_outcome(keys, outcome)
        configuration = self._configuration = seen.configuration
        if configuration is not None:
            self._health.configured(
                seen.configuration_revision, configuration.active_site, self._awake.now_ms()
            )
            self._weigh()
        heard = self._reports.look(listing.pairs, _now_ms())
        mine = self._report()
        self._note_complaint(mine, configuration, seen.epoch)
        revision = seen.configuration_revision
        decision = decide(
            configuration, revision, mine, heard, self._switching, paused=self._paused
        )
        await self._act(decision, revision)

    def _report(self) -> ReportRecord:
        return ReportRecord(
            place=self._settings.place,
            source=self._settings.name,
            at_ms=self._stamp().at_ms,
            mode="paused" if self._paused else self._switching.mode,
            etcd=self._registry.endpoint,
            says=self._says,
            proposal=self._proposal,
            **msgspec.structs.asdict(self._health.view(self._awake.now_ms())),
        )

    # --- Acting -------------------------------------------------------------------------------

    async def _act(self, decision: Decision, revision: int) -> None:
        self._says = decision.why
        self._proposal = decision.why if decision.event == "switch-proposed" else ""
        if decision.to:
            self._says = f"failing over to site {decision.to}: {decision.why}"
            await self._switch(decision.to, decision.why, revision)
            return
        if decision.event not in ("", self._told):  # only when it changes
            self._note(decision.event, decision.why)
        self._told = decision.event

    async def _switch(self, to: str, evidence: str, revision: int) -> None:
        """Send the guarded switch; in the next round it is seen what came of it."""
        try:
            done = await switch(
                self._registry,
                self._settings.cluster,
                to,
                by=self._settings.name,
                why=evidence,
                place=self._settings.place,
                stamp=self._stamp(),
                revision=revision,
                automatic=True,
            )
        except SwitchRefused as refused:
            self._log("switch-refused", refused.reason)
        except OutcomeUnknown as problem:
            self._log("switch-unknown", str(problem))
        else:
            self._log("site-switch", f"revision {done.revision}: {evidence}")

    def _note(
        self, kind: str, why: str, epoch: int = 0, facts: Mapping[str, int | str] = NO_FACTS
    ) -> None:
        """Write an event to the log, and to the operators' events in etcd."""
        self._log(kind, why, facts)
        self._recorder.say(kind, why, epoch)

    def _note_complaint(
        self, mine: ReportRecord, configuration: Configuration | None, epoch: int
    ) -> None:
        """Record the start and end of an outage as seen from this location."""
        if self._complained:
            if mine.awaited or mine.unserved_ms:
                return
            kind, what, facts = "served", "available again from this location", NO_FACTS
        elif configuration and (words := describe_outage(mine, configuration, self._switching)):
            kind, what = "unserved", f"unavailable from this location for {words}"
            facts = {"patience_ms": int(patience_ms(mine, configuration, self._switching))}
        else:
            return
        self._complained = not self._complained
        self._note(kind, f"site {mine.active_site} is {what}", epoch, facts)

    # --- etcd ---------------------------------------------------------------------------------

    def _etcd_is_away(self, why: str, since_ms: float) -> None:
        if self._away_since_ms is None:
            self._away_since_ms = since_ms
            self._weigh()
            self._log("etcd-away", why)

    def _etcd_is_back(self) -> None:
        if self._away_since_ms is not None:
            away_ms = int(_now_ms() - self._away_since_ms)
            self._away_since_ms = None
            self._weigh()
            place = self._settings.place
            self._note("etcd-back", f"etcd was unreachable from {place} for {away_ms} ms")


def _now_ms() -> float:
    return asyncio.get_running_loop().time() * 1000


async def _until(at_ms: float, event: asyncio.Event | None = None) -> None:
    """Sleep until `at_ms`, or until `event`; gives others a turn in any case."""
    left_s = max(0.0, at_ms - _now_ms()) / 1000
    if event is None or not left_s:
        await asyncio.sleep(left_s)
    else:
        await wait_for_event(event, left_s)
