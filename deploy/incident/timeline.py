"""Merges an incident's entries, and finds its key moments and its recoveries from outages."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from coordinator.records import EventRecord
from deploy.incident.log_lines import KIND_OF_EVENT
from deploy.incident.model import OPERATOR_HOST, Clock, Entry, Kind

INFERRED: Final = "inferred"

_SAME_EVENT_MS: Final = 1000
_SAME_MOMENT_MS: Final = 10_000
_FAULT_BEFORE_DETECTION_MS: Final = 60_000
_OUTAGE: Final = re.compile(r"(site \S+) is unavailable from this location for (\d{1,9}\.\d) s")
_SILENCE: Final = re.compile(r"(\S+) to \S+: .*; serving (\d{1,12}) ms after last contact")


@dataclass(frozen=True, slots=True)
class Recovery:
    """An outage from its cause to the first payment after it. A step that was not logged is None.

    `failover` is the decision to fail over or, without one, the node's return to service.
    """

    fault: Entry | None
    detection: Entry
    failover: Entry | None
    first_payment: Entry | None

    @property
    def steps(self) -> dict[str, Entry | None]:
        """The four steps in order, by their names in JSON."""
        names = ("fault", "detection", "failover", "first_payment")
        return {name: getattr(self, name) for name in names}


def merge(
    entries: Sequence[Entry],
    events: Iterable[EventRecord],
    hosts: Mapping[str, str],
    clocks: Mapping[str, Clock],
) -> list[Entry]:
    """Returns log entries, the etcd events that no log has, and inferred faults, in time order.

    `hosts` has each process's host, and `clocks` the offset of each host that was reached.
    """
    logged = defaultdict(list)
    for entry in entries:
        logged[entry.process, entry.event].append(entry)
    merged = list(entries)
    for event in events:
        name = event.kind.removeprefix("coordinator-")
        if not any(_is_same_event(each, event) for each in logged[event.source, name]):
            merged.append(_entry_of_event(event, hosts, clocks))
    merged += _infer_faults(merged)
    return sorted(merged, key=lambda entry: entry.at_ms)


def _is_same_event(entry: Entry, event: EventRecord) -> bool:
    """Whether a process's log entry and its event of the same name record the same thing."""
    is_near = abs(entry.logged_ms - event.at_ms) <= _SAME_EVENT_MS
    return is_near and (entry.message == event.why or entry.kind is Kind.RESTART)


def _entry_of_event(
    event: EventRecord, hosts: Mapping[str, str], clocks: Mapping[str, Clock]
) -> Entry:
    """Builds the entry of an etcd event, corrected by the clock of its source's host."""
    host = hosts.get(event.source, OPERATOR_HOST)
    kind = KIND_OF_EVENT.get(event.kind.removeprefix("coordinator-"), Kind.CHANGE)
    at_ms = event.at_ms - (clocks[host].offset_ms if host in clocks else 0)
    return Entry(at_ms, host, event.source, kind, event.kind, event.why, "etcd", event.at_ms)


def _infer_faults(entries: Sequence[Entry]) -> list[Entry]:
    """Returns the start of each outage that has no logged fault, as after a power cut.

    A coordinator logs for how long a site has been silent, and a new leader its predecessor.
    """
    faults_ms = [entry.at_ms for entry in entries if entry.kind is Kind.FAULT]
    inferred = []
    for entry in sorted(_find_silences(entries), key=lambda each: each.at_ms):
        if not any(abs(entry.at_ms - each) <= _SAME_MOMENT_MS for each in faults_ms):
            inferred.append(entry)
            faults_ms.append(entry.at_ms)
    return inferred


def _find_silences(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yields a fault at the start of each silence that a coordinator or new leader reported."""
    for entry in entries:
        pattern, unit_ms = (_OUTAGE, 1000) if entry.event == "unserved" else (_SILENCE, 1)
        if entry.event in ("unserved", "failover") and (found := pattern.match(entry.message)):
            yield replace(
                entry,
                at_ms=entry.at_ms - round(float(found[2]) * unit_ms),
                kind=Kind.FAULT,
                event="silent",
                message=f"{found[1]} stopped responding at about this time; no log has the cause",
                origin=INFERRED,
            )


def find_recoveries(entries: Iterable[Entry]) -> list[Recovery]:
    """Finds each outage in a timeline: a detection, and the failover and payment that follow it.

    A detection after which the same leader serves again is no outage of this kind.
    """
    found: list[Recovery] = []
    faults: list[Entry] = []
    steps: dict[Kind, Entry] = {}

    def close(payment: Entry | None) -> None:
        """Records the open outage, if any, and starts looking for the next."""
        if detection := steps.get(Kind.DETECTION):
            failover = steps.get(Kind.FAILOVER) or steps.get(Kind.LEADER)
            found.append(Recovery(steps.get(Kind.FAULT), detection, failover, payment))
        steps.clear()

    for entry in entries:
        has_failed_over = Kind.FAILOVER in steps or Kind.LEADER in steps
        is_serving = Kind.LEADER in steps
        if entry.kind is Kind.FAULT:
            faults.append(entry)
        elif entry.event == "fault-repaired":
            faults.clear()
        elif entry.kind is Kind.DETECTION and entry.event != "etcd-away":
            if is_serving and faults and faults[-1].at_ms > steps[Kind.LEADER].at_ms:
                close(None)  # nobody paid between two outages
            is_late = found and not faults and _is_soon_after(found[-1].first_payment, entry)
            if not steps and not is_late:
                steps[Kind.DETECTION] = entry
                if cause := _find_cause(faults, entry):
                    steps[Kind.FAULT] = cause
        elif steps and (entry.kind is Kind.FAILOVER or entry.event == "serving"):
            steps.setdefault(entry.kind, entry)
        elif entry.kind is Kind.PAYMENT and has_failed_over:
            close(entry)
            faults.clear()
        elif entry.event == "served" and not has_failed_over:
            steps.clear()
    close(None)
    return found


def _is_soon_after(earlier: Entry | None, later: Entry) -> bool:
    """Whether `later` is close enough to `earlier` to report the same outage."""
    return earlier is not None and later.at_ms - earlier.at_ms <= _SAME_MOMENT_MS


def _find_cause(faults: Sequence[Entry], detection: Entry) -> Entry | None:
    """Returns the first fault of the last burst before a detection; None if that was long ago."""
    if not faults or detection.at_ms - faults[-1].at_ms > _FAULT_BEFORE_DETECTION_MS:
        return None
    return next(each for each in faults if _is_soon_after(each, faults[-1]))


def group_key_moments(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Returns the entries that matter most, with those of one kind within ten seconds as a group.

    A fault after a payment starts new groups, so that two outages stay apart.
    """
    groups: list[list[Entry]] = []
    latest: dict[Kind, list[Entry]] = {}
    for entry in entries:
        if entry.kind in (Kind.LOG, Kind.REPLICATION):
            continue
        if entry.kind is Kind.FAULT and Kind.PAYMENT in latest:
            latest.clear()
        group = latest.get(entry.kind)
        if group is None or not _is_soon_after(group[0], entry):
            group = latest[entry.kind] = []
            groups.append(group)
        group.append(entry)
    return groups
