"""Formats a run's events and replica steps as a readable log.

Heartbeats, Appends, Acks and responses to terminals are omitted.
"""

import re
from collections.abc import Iterator
from typing import Final

from coordinator.election.messages import (
    CampaignLost,
    ChangeConfiguration,
    GuardFailed,
    GuardUnknown,
    Resign,
)
from loadtest.verification.simulator.events import EventKind, Observation, Step
from node.replication.interface import Write
from node.replication.messages import Fence, Promise, Refuse, Suspect

_ON_LINKS: Final = (EventKind.LOST, EventKind.REPEATED, EventKind.ANSWER_LOST, EventKind.LATE)
_SIGNIFICANT: Final = re.compile(
    "Fence|Promise|Refuse|Fetch|Entries|Handover|Offer|snapshot|.*write of .*(leader|configuration)"
)
"""Messages whose loss, duplication or delay is worth logging; the rest are routinely resent."""


def run_log(observed: Observation) -> Iterator[str]:
    """Yield the log lines for a step or event: virtual seconds, host and message."""
    at = f"{observed.at_ms / 1000:9.3f}"
    if isinstance(observed, Step):
        yield from (f"{at}  {observed.node} {words}" for words in _step_lines(observed))
    elif observed.kind is not EventKind.ANSWERED and (
        observed.kind not in _ON_LINKS or _SIGNIFICANT.match(observed.detail)
    ):
        yield f"{at}  {observed.who} {observed.kind}: {observed.detail}".rstrip(": ")


def _step_lines(step: Step) -> Iterator[str]:
    """Describe a step's notable inputs, events and outputs."""
    match step.input:
        case CampaignLost(reason=reason):
            yield f"loses the election: {reason}"
        case GuardFailed(change):
            yield f"change {change} is refused by etcd"
        case GuardUnknown(change):
            yield f"change {change}: outcome unknown"
    output = step.output
    for event in output.events:
        yield f"{event.kind}: {event.detail}"
    for request in output.etcd_requests:
        if isinstance(request, ChangeConfiguration) and not request.switches:
            yield f"asks etcd for change {request.change}"
        elif isinstance(request, Resign):
            yield f"resigns epoch {request.epoch}"
    for write in output.persist:
        if isinstance(write, Write) and write.truncate_after is not None:
            yield f"truncates its log after {write.truncate_after}"
    for send in output.send:
        match send.message:
            case Promise(epoch, last_epoch, last_index):
                log = f"its log ends at {last_index} of epoch {last_epoch}"
                yield f"promises epoch {epoch} to {send.node}: {log}"
            case Refuse(epoch, promised):
                yield f"refuses epoch {epoch} of {send.node}: it promised {promised}"
            case Fence(epoch):
                yield f"asks {send.node} to promise epoch {epoch}"
            case Suspect(epoch):
                yield f"asks {send.node} whether epoch {epoch} is over"
    if output.prune:
        yield f"prunes its log up to {output.prune}"
