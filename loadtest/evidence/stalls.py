"""Finds the outages of a load or a drill in which the leader stayed, such as a lost standby.

The cluster's events do not date these, so the terminals do. A stall of their payments counts only
if a command or a drill's fault hit a node or shared equipment as it began, or if the leader evicted
a replica during it. Any other stall may be an overload, or a pause of the load generator.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from coordinator.records import EventRecord
from deploy.downtime import list_stalls_of_sorted
from deploy.operations.outage_model import (
    ACTIONS,
    ClusterOutage,
    OutageAccount,
    RecordedFault,
    SiteLayout,
)
from deploy.operations.outage_repairs import list_repairs
from deploy.operations.outages import EVICTION
from loadtest.client.history import History
from loadtest.evidence.downtime import sort_waits
from loadtest.evidence.metrics import Figures, tally

_SHORTEST_MS: Final = 250.0
"""No customer notices less, and a quick cluster's jitter reaches it."""

_NEAR_MS: Final = 1_000
"""An event is this close to the stall that it explains. A command is recorded before it acts."""


def with_stalls(
    account: OutageAccount,
    events: Sequence[EventRecord],
    sites: Sequence[SiteLayout],
    history: History,
    figures: Figures,
    injected: Iterable[RecordedFault] = (),
) -> OutageAccount:
    """Add these outages to an account. All times count from the start of the load.

    `injected` are a drill's faults, which the cluster does not record.
    """
    events = sorted(events, key=lambda event: event.at_ms)
    told_ms = {fault.at_ms for outage in account.outages for fault in outage.faults}
    faults = [each for each in _list_faults(events, sites, injected) if each.at_ms not in told_ms]
    evictions_ms = [
        event.at_ms
        for event in events
        if event.facts.get("evicted")  # a takeover evicts the old leader
        and not _overlaps_outage(account, event.at_ms - _NEAR_MS, event.at_ms)
    ]
    if figures.longest_gap_ms < _SHORTEST_MS or not (faults or evictions_ms):
        return account
    outages = list(account.outages)
    for began_ms, ended_ms, has_ended in _list_stalls(history, figures):
        leaders = [each.name for each in account.leaders if each.from_ms <= began_ms]
        if not leaders or _overlaps_outage(account, began_ms, ended_ms):
            continue
        causes = _select_causes(faults, began_ms, ended_ms)
        has_eviction = any(began_ms <= at_ms <= ended_ms + _NEAR_MS for at_ms in evictions_ms)
        if causes or has_eviction:
            site = next((each.name for each in sites if leaders[-1] in each.nodes), "")
            outages.append(
                ClusterOutage(
                    began_ms=began_ms,
                    ended_ms=ended_ms if has_ended else None,
                    downtime_ms=ended_ms - began_ms if has_ended else None,
                    previous_leader=leaders[-1],
                    leader=leaders[-1],
                    previous_site=site,
                    site=site,
                    faults=causes,
                    symptom=EVICTION if has_eviction else "",
                )
            )
    outages.sort(key=lambda outage: outage.at_ms)
    repairs = list_repairs(outages, events, sites, round(figures.stopped_ms - figures.began_ms))
    return replace(account, outages=tuple(outages), repairs=repairs)


def _list_faults(
    events: Sequence[EventRecord], sites: Sequence[SiteLayout], injected: Iterable[RecordedFault]
) -> Iterator[RecordedFault]:
    """Yield the commands and the injected faults that hit any node or shared equipment, in turn."""
    nodes = {node for site in sites for node in site.nodes}
    commands = [
        RecordedFault(event.at_ms, ACTIONS[event.kind], tuple(event.why.split(", ")))
        for event in events
        if event.kind in ACTIONS
    ]
    for fault in sorted([*commands, *injected], key=lambda fault: fault.at_ms):
        victims = set(fault.processes)
        if fault.is_shared or victims & nodes:
            site = next((each.name for each in sites if set(each.processes) == victims), "")
            yield replace(fault, site=site)


def _select_causes(
    faults: Sequence[RecordedFault], began_ms: int, ended_ms: int
) -> tuple[RecordedFault, ...]:
    """Return the fault with which a stall began, and the later ones that were no repair."""
    near = [fault for fault in faults if began_ms - _NEAR_MS <= fault.at_ms < ended_ms]
    if not near or near[0].at_ms > began_ms + _NEAR_MS:
        return ()
    return near[0], *(fault for fault in near[1:] if fault.action != "restart")


def _overlaps_outage(account: OutageAccount, from_ms: int, to_ms: int) -> bool:
    return any(
        outage.at_ms <= to_ms and (outage.ended_ms is None or outage.ended_ms >= from_ms)
        for outage in account.outages
    )


def _list_stalls(history: History, figures: Figures) -> Iterator[tuple[int, int, bool]]:
    """Yield the start and the end of each stall, and whether payments resumed at that end."""
    began_ms = figures.began_ms
    to_ms = max(figures.stopped_ms, figures.longest_gap_at_ms + figures.longest_gap_ms)
    waits = sort_waits(tally(history).payments, history.scratch)
    for start_ms, end_ms in list_stalls_of_sorted(waits, began_ms, to_ms, _SHORTEST_MS):
        has_ended = end_ms < to_ms or not figures.downtime_ongoing
        yield round(start_ms - began_ms), round(end_ms - began_ms), has_ended
