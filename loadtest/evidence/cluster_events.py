"""A cluster's events at the end of a load test (`cluster-events.json`), and its outages."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from coordinator.event_log import EVENTS_KEPT
from coordinator.records import EventRecord
from deploy.operations.outage_model import ClusterOutage, OutageAccount, SiteLayout
from deploy.operations.outages import account_for
from loadtest.client.history import History
from loadtest.evidence import bundle
from loadtest.evidence.cluster_health import ClusterHealth, ClusterState
from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.errors import find_unix_at_zero_ms
from loadtest.evidence.metrics import Figures, tally
from loadtest.evidence.stalls import with_stalls

CLUSTER_EVENTS: Final = "cluster-events.json"

_MARGIN_MS: Final = 3_000
"""Terminals notice an outage and its end within this time, and the hosts' clocks agree as well."""


@dataclass(frozen=True, slots=True)
class ClusterEvents:
    """The events that etcd still had, oldest first, and the sites of the processes they name."""

    sites: tuple[SiteLayout, ...]
    events: tuple[EventRecord, ...]


def read_account(
    folder: Path, history: History, figures: Figures, health: ClusterHealth | None
) -> OutageAccount | None:
    """Return a load test's outages, in milliseconds since the load began.

    It is None if the evidence has no events. Raises `EvidenceError`.
    """
    if not (folder / CLUSTER_EVENTS).exists():
        return None
    recorded = bundle.read_json(folder / CLUSTER_EVENTS, ClusterEvents)
    began_ms = round(find_unix_at_zero_ms(history) + figures.began_ms)
    events = [
        msgspec.structs.replace(event, at_ms=event.at_ms - began_ms) for event in recorded.events
    ]
    before = health.before if health else ClusterState()
    length_ms = round(figures.stopped_ms - figures.began_ms)
    account = account_for(
        events, recorded.sites, 0, length_ms, leader=before.leader, mode=before.mode
    )
    account = with_stalls(account, events, recorded.sites, history, figures)
    is_complete = len(events) < EVENTS_KEPT or events[0].at_ms <= 0
    account = replace(account, is_complete=is_complete, zero_unix_ms=began_ms)
    return with_measured_downtime(account, history, figures)


def with_measured_downtime(
    account: OutageAccount, history: History, figures: Figures
) -> OutageAccount:
    """Replace each outage's downtime with the one that the terminals saw.

    The account's times count from the start of the load.
    """
    if not account.outages:
        return account
    payments = tally(history).payments
    outages = []
    for number, outage in enumerate(account.outages):
        from_ms, to_ms = (figures.began_ms + ms for ms in _find_window(account.outages, number))
        waiting = (each for each in payments if each.due_ms <= to_ms and each.ended_ms > from_ms)
        to_ms = min(to_ms, max(figures.stopped_ms, figures.began_ms + (outage.ended_ms or 0)))
        downtime_ms = longest_downtime(waiting, from_ms, to_ms, history.scratch)[0]
        # If no payment was waiting, or the outage has an open end, the events' figure stays.
        if downtime_ms and outage.downtime_ms is not None:
            outages.append(replace(outage, downtime_ms=round(downtime_ms, 1)))
        else:
            outages.append(outage)
    return replace(account, outages=tuple(outages))


def _find_window(outages: Sequence[ClusterOutage], number: int) -> tuple[float, float]:
    """Return the time around an outage, up to halfway to its neighbours."""
    outage = outages[number]
    ended_ms = outage.at_ms if outage.ended_ms is None else outage.ended_ms
    from_ms, to_ms = float(outage.at_ms - _MARGIN_MS), float(ended_ms + _MARGIN_MS)
    if number and (previous_ms := outages[number - 1].ended_ms) is not None:
        from_ms = max(from_ms, (previous_ms + outage.at_ms) / 2)
    if number + 1 < len(outages):
        to_ms = min(to_ms, (ended_ms + outages[number + 1].at_ms) / 2)
    return from_ms, to_ms
