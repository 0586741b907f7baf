"""Adds the faults of this machine's drills on hosts to an incident's timeline."""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from deploy.incident.model import OPERATOR_HOST, Collected, Entry, Gap, Kind, Request
from deploy.topology import Topology
from loadtest.client.history import Header
from loadtest.drills.verdict import record
from loadtest.evidence import bundle, events
from loadtest.evidence.bundle import EvidenceError
from loadtest.runs.seal import EVENTS


def read_drills(evidence: Path, topology: Topology, request: Request, collected: Collected) -> None:
    """Add to `collected` the events of the drills run on this cluster since `request.since_ms`.

    Hosts log their own faults too, but an unreachable host or an older package does not.
    """
    for path in evidence.glob(f"*/{EVENTS}"):
        if path.stat().st_mtime * 1000 < request.since_ms:
            continue
        try:
            if not bundle.read_target(path.parent).has_node_logs:
                continue
            drilled = record.read_topology(path.parent)
            if drilled.hosts and drilled.cluster == topology.cluster:
                collected.entries += _read_entries(path.parent)
        except (EvidenceError, OSError, msgspec.MsgspecError) as problem:
            collected.gaps.append(Gap(OPERATOR_HOST, f"drill {path.parent.name}", str(problem)))


def _read_entries(folder: Path) -> Iterator[Entry]:
    """Yield a drill's events as incident timeline entries; none if the drill sent no load."""
    history = folder / "history-load.ndjson"
    if not history.exists():
        return
    with history.open("rb") as file:
        zero_ms = msgspec.json.decode(file.readline(), type=Header).unix_at_zero_ms
    for event in record.read_events(folder):
        kind, name = Kind.LOG, "drill"
        if isinstance(event, events.Injected):
            kind, name = Kind.FAULT, "fault-injected"
        elif isinstance(event, events.Healed):
            kind, name = Kind.REPAIR, "fault-repaired"
        at_ms, text = round(zero_ms + event.at_ms), events.sentence(event)
        yield Entry(
            at_ms=at_ms,
            host=OPERATOR_HOST,
            process="drill",
            kind=kind,
            event=name,
            message=text,
            origin="drill",
            logged_ms=at_ms,
        )
