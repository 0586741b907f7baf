"""Merges an incident's entries, and finds its key moments and its recoveries from outages."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from coordinator.records import EventRecord
from deploy.incident.log_lines import KIND_OF_EVENT, read_silence
from deploy.incident.model import OPERATOR_HOST, Clock, Entry, Kind, Silence
from deploy.operations.outage_model import OutageAccount

INFERRED: Final = "inferred"

_SAME_EVENT_MS: Final = 1000
_SAME_MOMENT_MS: Final = 10_000
_FAULT_BEFORE_DETECTION_MS: Final = 60_000

_SIGN_OF_LIFE_MS: Final = 2_000
"""A node gives a sign of life every second, so its last one is at most this long before a kill."""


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
        """The outage's fault, detection, failover and first payment entries, as a dictionary."""
        names = ("fault", "detection", "failover", "first_payment")
        return {name: getattr(self, name) for name in names}


def merge(
    entries: Sequence[Entry],
    events: Iterable[EventRecord],
    hosts: Mapping[str, str],
    clocks: Mapping[str, Clock],
    sites: Mapping[str, Sequence[str]] | None = None,
    account: OutageAccount | None = None,
) -> list[Entry]:
    """Combines log entries and etcd events into one time-ordered list without duplicates.

    `hosts` has each process's host, and `clocks` the offset of each host that was reached.
    `sites` has the processes of each site. Faults that no log has are inferred and added.
    An operator's command is a fault if `account` has it as the cause of an outage.
    """
    logged = defaultdict(list)
    for entry in entries:
        logged[entry.process, entry.event].append(entry)
    merged = list(entries)
    for event in events:
        name = event.kind.removeprefix("coordinator-")
        if not any(_is_same_event(each, event) for each in logged[event.source, name]):
            merged.append(_entry_of_event(event, hosts, clocks))
    if account:
        merged = list(_mark_causes(merged, account))
    merged += _infer_faults(merged, hosts, sites or {})
    return sorted(merged, key=lambda entry: entry.at_ms)


def _mark_causes(entries: Iterable[Entry], account: OutageAccount) -> Iterator[Entry]:
    unplanned = (outage for outage in account.outages if not outage.transfer)
    causes_ms = {fault.at_ms for outage in unplanned for fault in outage.faults}
    for entry in entries:
        is_cause = entry.event.endswith("-requested") and entry.at_ms in causes_ms
        yield replace(entry, kind=Kind.FAULT) if is_cause else entry


def correct_clocks(
    events: Iterable[EventRecord], hosts: Mapping[str, str], clocks: Mapping[str, Clock]
) -> Iterator[EventRecord]:
    """Yields the events with their times on the collecting machine's clock."""
    for event in events:
        yield replace(event, at_ms=_entry_of_event(event, hosts, clocks).at_ms)


def _is_same_event(entry: Entry, event: EventRecord) -> bool:
    """Whether a log line and an event stored in etcd are duplicates, by time and message.

    The caller has already matched their process and event name.
    """
    is_near = abs(entry.logged_ms - event.at_ms) <= _SAME_EVENT_MS
    return is_near and (entry.message == event.why or entry.kind is Kind.RESTART)


def _entry_of_event(
    event: EventRecord, hosts: Mapping[str, str], clocks: Mapping[str, Clock]
) -> Entry:
    """Converts an event stored in etcd to a timeline entry, correcting for host clock skew."""
    host = hosts.get(event.source, OPERATOR_HOST)
    kind = KIND_OF_EVENT.get(event.kind.removeprefix("coordinator-"), Kind.CHANGE)
    at_ms = event.at_ms - (clocks[host].offset_ms if host in clocks else 0)
    return Entry(
        at_ms,
        host,
        event.source,
        kind,
        event.kind,
        event.why,
        origin="etcd",
        logged_ms=event.at_ms,
        silence=read_silence(event.kind, event.why, event.facts),
    )


def _infer_faults(
    entries: Sequence[Entry], hosts: Mapping[str, str], sites: Mapping[str, Sequence[str]]
) -> list[Entry]:
    """Returns estimated fault entries for outages that no log explains, such as power cuts.

    A coordinator logs for how long a site has been silent, and a new leader its predecessor.
    """
    faults_ms = [entry.at_ms for entry in entries if entry.kind is Kind.FAULT]
    takeovers_ms = [entry.at_ms for entry in entries if entry.event == "serving"]
    inferred = []
    reports = [
        (entry.at_ms - entry.silence.for_ms, entry, entry.silence)
        for entry in entries
        if entry.silence and entry.origin != "unclean-boot"
    ]
    for at_ms, entry, silence in sorted(reports, key=lambda each: each[0]):
        if not any(_is_same_outage(at_ms, each, takeovers_ms) for each in faults_ms):
            fault = _estimate_fault(entry, silence)
            site = silence.name if silence.is_site else ""
            inferred.append(_explain_silence(fault, site, entries, hosts, sites))
            faults_ms.append(at_ms)
    return inferred


def _is_same_outage(one_ms: int, other_ms: int, takeovers_ms: Iterable[int]) -> bool:
    """Whether two times are close, and no leader began to serve between them."""
    first_ms, last_ms = sorted((one_ms, other_ms))
    is_close = last_ms - first_ms <= _SAME_MOMENT_MS
    return is_close and not any(first_ms < at_ms < last_ms for at_ms in takeovers_ms)


def _estimate_fault(entry: Entry, silence: Silence) -> Entry:
    """Return a fault entry for the start of a silence. Its `process` is the silent node or site."""
    subject = f"site {silence.name}" if silence.is_site else silence.name
    return replace(
        entry,
        at_ms=entry.at_ms - silence.for_ms,
        kind=Kind.FAULT,
        event="silent",
        process=subject,
        message=f"{subject} stopped responding to {entry.process} at about this time",
        origin=INFERRED,
    )


def _explain_silence(
    silence: Entry,
    site: str,
    entries: Iterable[Entry],
    hosts: Mapping[str, str],
    sites: Mapping[str, Sequence[str]],
) -> Entry:
    """Returns an inferred fault with its host, and with the site's hosts that crashed by then.

    `site` is the silent site, or empty for a node.
    """
    own_site = next((each for each in sites.values() if silence.process in each), [silence.process])
    candidates = {hosts.get(name) for name in (sites.get(site, ()) if site else own_site)}
    crashed = set()
    for boot in entries:
        if boot.host in candidates and boot.origin == "unclean-boot" and boot.silence:
            last_line_ms = boot.at_ms - boot.silence.for_ms
            if last_line_ms - _SAME_MOMENT_MS <= silence.at_ms <= boot.at_ms:
                crashed.add(boot.host)
    host = silence.process if site else hosts.get(silence.process, silence.host)
    cause = "no log has the cause"
    if crashed and (site or host in crashed):
        cause = f"{', '.join(sorted(crashed))} restarted without shutting down"
    return replace(silence, host=host, message=f"{silence.message}; {cause}")


def find_recoveries(entries: Iterable[Entry]) -> list[Recovery]:
    """Returns each outage's fault, detection, failover and first payment from the log entries.

    A detection after which the same leader serves again is no outage of this kind.
    """
    found: list[Recovery] = []
    faults: list[Entry] = []
    steps: dict[Kind, Entry] = {}

    def close(payment: Entry | None) -> None:
        """Appends the outage being tracked, if any, to the results, and resets the tracking."""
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
    """Whether the log entry `later` comes at most ten seconds after `earlier`."""
    return earlier is not None and later.at_ms - earlier.at_ms <= _SAME_MOMENT_MS


def _find_cause(faults: Sequence[Entry], detection: Entry) -> Entry | None:
    """Returns the logged fault that probably caused a detected outage; None if none is recent.

    That is the first fault of the last burst before the detection. A node's last sign of life
    only estimates a time, and gives way to a fault that was recorded just after it.
    """
    if not faults or detection.at_ms - faults[-1].at_ms > _FAULT_BEFORE_DETECTION_MS:
        return None
    burst = [each for each in faults if _is_soon_after(each, faults[-1])]
    if burst[0].origin != "file":
        return burst[0]
    for fault in burst:
        is_estimate = fault.origin in ("file", INFERRED)
        if not is_estimate and fault.at_ms - burst[0].at_ms <= _SIGN_OF_LIFE_MS:
            return fault
    return burst[0]


def group_key_moments(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Groups the important log entries by category and time, for the incident summary.

    A fault after a payment starts new groups, so that two outages stay apart.
    A group spans up to ten seconds. Plain log and replication entries are left out.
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
