"""Derives a drill's account of outages from its processes' logs and its injected faults."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final

from coordinator.records import EventRecord
from deploy.clusters.interface import SITE
from deploy.clusters.live import process_names
from deploy.operations.outages import (
    IN_SYNC,
    OutageAccount,
    RecordedFault,
    account_for,
    lay_out_sites,
)
from deploy.topology import Topology
from loadtest.evidence.events import Entry
from loadtest.reports.model import Span

_REQUESTS: Final = {"handover": "handover-requested", "switch": "switch-asked"}
"""The steps that stand for an operator's commands, and the events of those commands."""

_NO_FAULTS: Final = {*_REQUESTS, "rate", "roll-over"}


def account_for_drill(
    logged: Iterable[Entry],
    steps: Sequence[Span],
    topology: Topology,
    began_ms: float,
    stopped_ms: float,
) -> OutageAccount:
    """Return the outages in milliseconds since the load began. `steps` are in milliseconds too."""
    requests = [
        Entry(step.from_s, _REQUESTS[step.kind]) for step in steps if step.kind in _REQUESTS
    ]
    events = [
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
    mode = ""
    if not any("mode" in event.facts and event.at_ms <= 0 for event in events):
        mode = "batches" if any(site.batch_every_ms for site in topology.sites) else IN_SYNC
    return account_for(
        events,
        lay_out_sites(topology),
        0,
        round(stopped_ms - began_ms),
        mode=mode,
        injected=_list_faults(steps, topology, began_ms),
    )


def _list_faults(
    steps: Sequence[Span], topology: Topology, began_ms: float
) -> Iterator[RecordedFault]:
    known = set(process_names(topology))
    # A fault with several targets has a span for each.
    for (from_ms, kind), group in groupby(steps, lambda step: (step.from_s, step.kind)):
        if kind in _NO_FAULTS:
            continue
        spans = list(group)
        targets = tuple(name for span in spans for name in _expand(span.who, topology))
        until_ms = spans[-1].until_s
        repaired_ms = None
        if until_ms is not None and until_ms > from_ms:
            repaired_ms = round(until_ms - began_ms)
        yield RecordedFault(
            at_ms=round(from_ms - began_ms),
            action="freeze" if kind == "pause" else kind,
            processes=targets,
            repaired_ms=repaired_ms,
            is_shared=known.isdisjoint(targets),
        )


def _expand(target: str, topology: Topology) -> tuple[str, ...]:
    place = target.removeprefix(SITE)
    if place != target and place in topology.places():
        return tuple(topology.at(place))
    return (target,)
