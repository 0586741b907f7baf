"""Derives a drill's account of outages from its processes' logs and its injected faults."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from coordinator.records import EventRecord
from deploy.clusters.interface import SITE
from deploy.clusters.live import process_names
from deploy.operations.outage_model import OutageAccount, RecordedFault
from deploy.operations.outages import IN_SYNC, account_for, lay_out_sites
from deploy.topology import Topology
from loadtest.client.history import History
from loadtest.evidence.cluster_events import with_measured_downtime
from loadtest.evidence.errors import find_unix_at_zero_ms
from loadtest.evidence.events import OPERATION, AnyEvent, Entry, Healed, Injected, Operated
from loadtest.evidence.metrics import Figures
from loadtest.evidence.stalls import with_stalls

_REQUESTS: Final = {"handover": "handover-requested", "switch": "switch-asked"}
"""The steps that stand for an operator's commands, and the events of those commands."""


def measure_outages(
    process_logs: Iterable[Entry],
    drill_events: Sequence[AnyEvent],
    topology: Topology | None,
    history: History,
    figures: Figures | None,
) -> OutageAccount | None:
    """Return a drill's outages, with the downtime that its terminals saw.

    It is None unless a load was measured on Kessai's own nodes.
    """
    if figures is None or topology is None or topology.postgres:
        return None
    # Later entries are from the cluster's shutdown.
    logged = [each for each in process_logs if each.at_ms <= figures.stopped_ms]
    began_ms = figures.began_ms
    account = account_for_drill(logged, drill_events, topology, began_ms, figures.stopped_ms)
    events = _list_events(logged, drill_events, began_ms)
    injected = _list_faults(drill_events, topology, began_ms)
    account = with_stalls(account, events, lay_out_sites(topology), history, figures, injected)
    account = replace(account, zero_unix_ms=round(find_unix_at_zero_ms(history) + began_ms))
    return with_measured_downtime(account, history, figures)


def account_for_drill(
    logged: Iterable[Entry],
    drill_events: Sequence[AnyEvent],
    topology: Topology,
    began_ms: float,
    stopped_ms: float,
) -> OutageAccount:
    """Return the outages in milliseconds since the load began."""
    events = _list_events(logged, drill_events, began_ms)
    mode = ""
    if not any("mode" in event.facts and event.at_ms <= 0 for event in events):
        mode = "batches" if any(site.batch_every_ms for site in topology.sites) else IN_SYNC
    return account_for(
        events,
        lay_out_sites(topology),
        0,
        round(stopped_ms - began_ms),
        mode=mode,
        injected=_list_faults(drill_events, topology, began_ms),
    )


def _list_events(
    logged: Iterable[Entry], drill_events: Sequence[AnyEvent], began_ms: float
) -> list[EventRecord]:
    """Return the events that the cluster would have recorded, timed from the start of the load."""
    requests = [
        Entry(event.at_ms, _REQUESTS[event.fault])
        for event in drill_events
        if isinstance(event, Injected) and event.fault in _REQUESTS
    ]
    return [
        EventRecord(
            at_ms=round(entry.at_ms - began_ms),
            source=entry.who,
            site="",
            kind=entry.event,
            epoch=0,
            index=0,
            why="",
            facts=entry.facts,
        )
        for entry in (*logged, *requests)
    ]


def _list_faults(
    drill_events: Sequence[AnyEvent], topology: Topology, began_ms: float
) -> Iterator[RecordedFault]:
    known = set(process_names(topology))
    for event in drill_events:
        if not isinstance(event, Injected) or event.fault in _REQUESTS or not event.targets:
            continue
        targets = tuple(name for target in event.targets for name in _expand(target, topology))
        repaired_ms = _find_repair_ms(event, drill_events)
        yield RecordedFault(
            at_ms=round(event.at_ms - began_ms),
            action="freeze" if event.fault == "pause" else event.fault,
            processes=targets,
            repaired_ms=None if repaired_ms is None else round(repaired_ms - began_ms),
            is_shared=known.isdisjoint(targets),
        )


def _find_repair_ms(fault: Injected, drill_events: Sequence[AnyEvent]) -> float | None:
    """Return when a fault had ended on all of its targets; None if no such end is recorded."""
    if not (fault.lasts or fault.fault == OPERATION):
        return None
    ends_ms = {
        event.target: event.at_ms
        for event in drill_events
        if isinstance(event, Healed | Operated) and event.id == fault.id
    }
    return max(ends_ms.values()) if ends_ms.keys() >= set(fault.targets) else None


def _expand(target: str, topology: Topology) -> tuple[str, ...]:
    place = target.removeprefix(SITE)
    if place != target and place in topology.places():
        return tuple(topology.at(place))
    return (target,)
