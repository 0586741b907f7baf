"""Derives the account of a cluster's outages from its events. No I/O.

Load tests, drills and incidents all tell this account, in the sentences of `outage_text`.

Every leader records `serving` when it takes over. The events between two of those belong to the
earlier leader's term, and explain how it ended. A cause that they do not record stays unknown.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from coordinator.failover_cause import FailoverCause
from coordinator.monitor.failover_policy import STALLED_MS
from coordinator.records import EventRecord
from deploy.operations.outage_model import (
    ACTIONS,
    ClusterOutage,
    OutageAccount,
    RecordedFault,
    SiteLayout,
    StatePeriod,
)
from deploy.operations.outage_repairs import list_repairs
from deploy.topology import Topology
from kessai_wire.values import Service

IN_SYNC: Final = "in sync"
EVICTION: Final = "eviction"

_STOPPING_ACTIONS: Final = ("kill", "freeze", "stop", "halt")

_TRANSFER_MS: Final = 10_000
"""A leader abandons a transfer well within this time, so an older one explains nothing."""

_EFFECT_MS: Final = 15_000
"""A command takes effect within this time, including a site's grace period."""

_CLOCKS_MS: Final = 3_000
"""A cause can be dated this long after its outage began, by another clock or once it is done."""

_MIN_WITNESSES: Final = 2
"""A single coordinator that cannot reach the active site may itself be cut off."""


@dataclass(slots=True)
class _Term:
    """A leader's term: its events and faults since it last began to serve.

    `down` has the processes that an operator has killed or stopped, also in earlier terms.
    """

    leader: str
    since_ms: int | None
    down: set[str] = field(default_factory=set)
    events: list[EventRecord] = field(default_factory=list)
    faults: list[RecordedFault] = field(default_factory=list)

    def list_events(self, *kinds: str) -> list[EventRecord]:
        return [event for event in self.events if event.kind in kinds]


def lay_out_sites(topology: Topology) -> tuple[SiteLayout, ...]:
    """Return what an account needs to know of a topology."""
    services = [service.name for service in Service]
    return tuple(
        SiteLayout(
            site.name,
            tuple(node.name for node in site.nodes),
            tuple(topology.at(site.name)),
            tuple(name for name in services if site.services and name not in site.services),
        )
        for site in topology.sites
    )


def account_for(
    events: Iterable[EventRecord],
    sites: Sequence[SiteLayout],
    since_ms: int,
    until_ms: int,
    *,
    leader: str = "",
    mode: str = "",
    injected: Iterable[RecordedFault] = (),
) -> OutageAccount:
    """Return the outages and the replication modes between two times.

    `leader` and `mode` are those at `since_ms`, for the case that the events do not tell them.
    `injected` are a drill's faults, which the cluster does not record.
    """
    ordered = sorted(events, key=lambda event: event.at_ms)
    takeovers = [(event.at_ms, event.source) for event in ordered if event.kind == "serving"]
    if takeovers and takeovers[0][0] <= since_ms:
        leader = ""
    outages = tuple(
        outage
        for outage in _list_outages(ordered, sites, leader, list(injected))
        if outage.at_ms <= until_ms and (outage.ended_ms is None or outage.ended_ms > since_ms)
    )
    turns = [(since_ms, leader), *takeovers] if leader else takeovers
    # Between the start of an outage and its end, nobody leads.
    turns += [(outage.began_ms, "") for outage in outages if outage.began_ms is not None]
    turns += [(outage.ended_ms, outage.leader) for outage in outages if outage.ended_ms is not None]
    leaders = _list_periods(sorted(set(turns)), since_ms, until_ms)
    modes: tuple[StatePeriod, ...] = ()
    if len(sites) > 1:
        modes = _list_periods(_list_mode_changes(ordered, since_ms, mode), since_ms, until_ms)
    one_site_ms = sum(each.until_ms - each.from_ms for each in modes if each.name != IN_SYNC)
    repairs = list_repairs(outages, ordered, sites, until_ms)
    return OutageAccount(outages, leaders, modes, one_site_ms, repairs=repairs)


def _list_mode_changes(
    events: Sequence[EventRecord], since_ms: int, mode: str
) -> list[tuple[int, str]]:
    changes = [(since_ms, mode)] if mode in (IN_SYNC, "degraded", "batches") else []
    for event in events:
        if event.kind == "promotion-with-loss":  # it discards the other site's replicas
            changes.append((event.at_ms, "degraded"))
        elif event.kind in ("alarm", "batches", "in-sync") and "mode" in event.facts:
            changes.append((event.at_ms, str(event.facts["mode"])))
    return sorted(changes, key=lambda change: change[0])


def _list_periods(
    turns: Sequence[tuple[int, str]], since_ms: int, until_ms: int
) -> tuple[StatePeriod, ...]:
    """Convert the times at which a state began to periods within the range. "" is no state."""
    periods = []
    for number, (at_ms, name) in enumerate(turns, start=1):
        next_ms = turns[number][0] if number < len(turns) else until_ms
        period = StatePeriod(max(at_ms, since_ms), min(next_ms, until_ms), name)
        if name and period.from_ms < period.until_ms:
            periods.append(period)
    return tuple(periods)


def _list_outages(
    events: Sequence[EventRecord],
    sites: Sequence[SiteLayout],
    leader: str,
    injected: list[RecordedFault],
) -> Iterator[ClusterOutage]:
    term = _Term(leader, None)
    injected = sorted(injected, key=lambda fault: fault.at_ms)
    for position, event in enumerate(events):
        while injected and injected[0].at_ms <= event.at_ms:
            term.faults.append(injected.pop(0))
        if event.kind == "serving":
            failover = _find_failover(events, position)
            if failover:  # it also knows a leader whose own events were lost
                term.leader = str(failover.facts["previous"])
            if term.leader:
                yield _explain(term, sites, event.source, event.at_ms, failover)
            pending = _list_pending(term, event.source) if _find_transfer(term, event.at_ms) else []
            term = _Term(event.source, event.at_ms, term.down - {event.source}, faults=pending)
        elif _resumes(term, sites, event):
            yield _explain(term, sites, term.leader, event.at_ms, None)
            term = _Term(term.leader, event.at_ms, term.down)
        else:
            _add_event(term, sites, event)
    term.faults += injected
    if _is_down(term, sites):
        yield _explain(term, sites, "", None, None)


def _list_pending(term: _Term, leader: str) -> list[RecordedFault]:
    """Return the commands that stop their processes in turn, and have yet to reach `leader`."""
    return [
        fault
        for fault in term.faults
        if fault.action in ("stop", "restart")
        and term.leader in fault.processes
        and leader in fault.processes[fault.processes.index(term.leader) + 1 :]
    ]


def _find_failover(events: Sequence[EventRecord], position: int) -> EventRecord | None:
    """Return the `failover` event that a node recorded with its `serving` at `position`."""
    for later in events[position + 1 :]:
        if later.source == events[position].source and later.kind in ("failover", "serving"):
            has_facts = later.facts.keys() >= {"previous", "cause", "took_ms"}
            return later if later.kind == "failover" and has_facts else None
    return None


def _add_event(term: _Term, sites: Sequence[SiteLayout], event: EventRecord) -> None:
    term.events.append(event)
    if event.kind in ("restart-requested", "started"):
        started = set(event.why.split(", "))
        term.down -= started
        if term.leader in started and term.since_ms is not None:  # no command is pending on it
            term.faults = [fault for fault in term.faults if fault.at_ms >= term.since_ms]
        term.faults = [
            replace(fault, repaired_ms=event.at_ms)
            if fault.repaired_ms is None and started >= set(fault.processes)
            else fault
            for fault in term.faults
        ]
    if event.kind in ACTIONS:
        processes = tuple(event.why.split(", "))
        # A command on a site lists only those of its processes that were still running.
        site = _find_site(term.leader, sites)
        is_whole_site = len(processes) > 1 and _is_all_of(site, processes, term.down)
        action = ACTIONS[event.kind]
        term.faults.append(
            RecordedFault(event.at_ms, action, processes, site.name if is_whole_site else "")
        )
        if action in ("kill", "stop"):
            term.down.update(processes)
    elif event.kind == "halted":
        term.faults.append(RecordedFault(event.at_ms, "halt", (event.source,)))
    elif event.kind == "served" and not _is_site_replaced(term):  # it takes its report back
        term.events = [
            each for each in term.events if (each.kind, each.source) != ("unserved", event.source)
        ]


def _is_all_of(site: SiteLayout, processes: Iterable[str], down: Iterable[str]) -> bool:
    """Whether `processes` are all that still ran in a site, and none of another one."""
    return set(site.processes) - set(down) <= set(processes) <= set(site.processes)


def _is_site_replaced(term: _Term) -> bool:
    return bool(term.list_events("site-switch", "promotion-with-loss"))


def _resumes(term: _Term, sites: Sequence[SiteLayout], event: EventRecord) -> bool:
    """Whether `event` shows that the same leader serves again, without an election."""
    if event.kind == "served":
        # By a clock that is ahead, the next leader's `serving` comes only after this event.
        is_gone = _is_site_replaced(term) or term.leader in term.down
        return _is_reported_down(term, sites) and not is_gone
    if event.kind == "started" and term.leader in event.why.split(", "):
        return [fault.action for fault in _list_stops(term)] == ["freeze"]
    return False


def _is_down(term: _Term, sites: Sequence[SiteLayout]) -> bool:
    # A leader that was only frozen goes on serving once it is repaired, without an event.
    stops = _list_stops(term)
    return any(
        each.action != "freeze" or each.repaired_ms is None for each in stops
    ) or _is_reported_down(term, sites)


def _list_stops(term: _Term) -> list[RecordedFault]:
    hits = (fault for fault in term.faults if term.leader in fault.processes)
    return [fault for fault in hits if fault.action in _STOPPING_ACTIONS]


def _is_reported_down(term: _Term, sites: Sequence[SiteLayout]) -> bool:
    return len({event.source for event in _list_reports(term, sites)}) >= _MIN_WITNESSES


def _list_reports(term: _Term, sites: Sequence[SiteLayout]) -> list[EventRecord]:
    """Return the coordinators' reports that this term's site does not serve."""
    site = _find_site(term.leader, sites).name
    return [
        event
        for event in term.list_events("unserved")
        # A late report of the previous outage began before this term.
        if event.facts.get("site") == site
        and (term.since_ms is None or _date_report(event) >= term.since_ms)
    ]


def _date_report(unserved: EventRecord) -> int:
    return unserved.at_ms - _read_ms(unserved, "outage_ms")


def _read_ms(event: EventRecord, fact: str) -> int:
    value = event.facts.get(fact)
    return value if isinstance(value, int) else 0


def _find_site(node: str, sites: Sequence[SiteLayout]) -> SiteLayout:
    return next((site for site in sites if node in site.nodes), SiteLayout("", (), ()))


def _explain(
    term: _Term,
    sites: Sequence[SiteLayout],
    leader: str,
    ended_ms: int | None,
    failover: EventRecord | None,
) -> ClusterOutage:
    """Describe the outage that ended a term. `leader` served again at `ended_ms`, if any did."""
    old_site, new_site = _find_site(term.leader, sites), _find_site(leader, sites)
    transfer = _find_transfer(term, ended_ms)
    is_site_down = _is_reported_down(term, sites) or _is_site_replaced(term)
    reports = _list_reports(term, sites) if is_site_down else []
    # The first coordinator to report may have been cut off long before.
    starts_ms = sorted(map(_date_report, reports))[_MIN_WITNESSES - 1 :]
    if failover:  # the last contact with the old leader is more exact than a coordinator's probes
        starts_ms = [failover.at_ms - _read_ms(failover, "took_ms"), *starts_ms]
    if transfer:
        starts_ms = [transfer.at_ms]
    began_ms = min(starts_ms or [fault.at_ms for fault in _list_stops(term)], default=None)
    if began_ms is not None and term.since_ms is not None:
        began_ms = max(began_ms, term.since_ms)
    faults = _list_causes(term, old_site, began_ms, transfer, is_site_down=bool(reports))
    symptom = str(failover.facts["cause"]) if failover and not transfer else ""
    for switch in term.list_events("site-switch"):
        symptom = str(switch.facts.get("cause", ""))
    if term.list_events("promotion-with-loss"):
        symptom = FailoverCause.FORCED.value
    wait, wait_ms = _find_wait(term, reports, symptom)
    return ClusterOutage(
        began_ms=began_ms,
        ended_ms=ended_ms,
        downtime_ms=None if began_ms is None or ended_ms is None else ended_ms - began_ms,
        previous_leader=term.leader,
        leader=leader,
        previous_site=old_site.name,
        site=new_site.name,
        faults=faults,
        symptom=symptom,
        transfer=_classify_transfer(term, transfer, faults) if transfer else "",
        wait=wait,
        wait_ms=wait_ms,
        missing_services=new_site.missing_services if new_site != old_site else (),
    )


def _find_transfer(term: _Term, ended_ms: int | None) -> EventRecord | None:
    """Return the event with which the leader handed over. Any node may then have won."""
    has_failed = any(fault.action != "stop" for fault in _list_stops(term))
    if ended_ms is None or has_failed or term.list_events("site-switch"):
        return None
    for event in reversed(term.list_events("handover", "switch")):
        if "to" in event.facts and event.source == term.leader:  # a refusal has no target
            return event if ended_ms - event.at_ms <= _TRANSFER_MS else None
    return None


def _classify_transfer(term: _Term, transfer: EventRecord, faults: Sequence[RecordedFault]) -> str:
    if transfer.facts.get("cause") == "slow":
        return "slow"
    requests = term.list_events("handover-requested", "switch-asked")
    if faults or any(abs(transfer.at_ms - each.at_ms) <= _TRANSFER_MS for each in requests):
        return "requested"
    return "unexplained"


def _list_causes(
    term: _Term,
    site: SiteLayout,
    began_ms: int | None,
    transfer: EventRecord | None,
    *,
    is_site_down: bool,
) -> tuple[RecordedFault, ...]:
    """Return the faults that hit the leader or, if its whole site failed, any node there.

    Without those, return the faults of shared equipment that were in force.
    """
    victims = {term.leader, *site.nodes} if is_site_down and not transfer else {term.leader}
    causes: list[RecordedFault] = []
    in_force = [
        fault
        for fault in term.faults
        if fault.repaired_ms is None or began_ms is None or fault.repaired_ms >= began_ms
    ]
    for fault in in_force:
        if victims.isdisjoint(fault.processes):
            continue
        if fault.action == "restart" and (causes or term.leader not in fault.processes):
            continue  # it was the repair
        # Where a site has only one node, its loss differs from the site's by the other processes.
        parts = site.nodes if len(site.nodes) > 1 else site.processes
        is_whole_site = set(parts) <= set(fault.processes) <= set(site.processes)
        causes.append(replace(fault, site=site.name if is_whole_site else fault.site))
    shared = [fault for fault in in_force if fault.is_shared]
    for faults in (causes, shared):
        if any(_could_cause(fault, term, began_ms, transfer) for fault in faults):
            return tuple(faults)
    return ()


def _could_cause(
    fault: RecordedFault, term: _Term, began_ms: int | None, transfer: EventRecord | None
) -> bool:
    """Whether a fault came at the right time to begin the outage.

    For example, neither last week's loss of a follower nor the repair explains a power cut.
    """
    if began_ms is None:
        return True
    if fault.action == "restart":  # a rolling restart reaches the leader only after minutes
        can_be_old = transfer is not None and transfer.facts.get("cause") != "slow"
    else:  # a drill's other faults, such as a slow disk, can take any time
        can_be_old = term.leader in fault.processes or fault.action not in _STOPPING_ACTIONS
    age_ms = began_ms - fault.at_ms
    return age_ms >= -_CLOCKS_MS and (can_be_old or age_ms <= _EFFECT_MS)


def _find_wait(term: _Term, reports: Sequence[EventRecord], symptom: str) -> tuple[str, int]:
    """Return the deliberate wait that prolonged an outage, and its length."""
    if symptom in (FailoverCause.OPERATOR, FailoverCause.FORCED) and reports:
        return "operator", 0
    was_held = term.list_events("switch-proposed", "switch-blocked", "would-have-switched")
    is_automatic = term.list_events("site-switch") and symptom != FailoverCause.OPERATOR
    if was_held and not is_automatic:
        return "operator", 0
    if cooldown_ms := max((_read_ms(each, "cooldown_ms") for each in reports), default=0):
        return "cooldown", cooldown_ms
    patience_ms = min((_read_ms(each, "patience_ms") for each in reports), default=0)
    return ("grace", patience_ms) if patience_ms >= STALLED_MS else ("", 0)
