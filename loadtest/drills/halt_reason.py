"""Reads from a node's log why it halted."""

from contextlib import suppress
from typing import Final

from loadtest.evidence.events import Entry
from node.replication.interface import HaltCause

_RELEASED_PHRASES: Final = {
    "forced failover": HaltCause.DISCARDED,
    "the disk is full": HaltCause.DISK_FULL,
    "stored data is damaged": HaltCause.DAMAGED,
    "storage failed": HaltCause.STORAGE_ERROR,
    "protocol violation": HaltCause.PROTOCOL_VIOLATION,
}
"""What nodes up to 0.3.0 wrote, in order of precedence. Keep these when a message is reworded."""


class _ReasonWithCause(str):
    """A halt's message and its logged cause. Overrides of `Fault.explains_halt` expect a string."""

    cause: HaltCause


def read_reason(halt: Entry) -> str:
    """Return the message of a `halted` log entry, from which `cause_of` gets the logged cause."""
    with suppress(KeyError, ValueError):  # another release logs no cause, or an unknown one
        reason = _ReasonWithCause(halt.detail)
        reason.cause = HaltCause(str(halt.facts["cause"]))
        return reason
    return halt.detail


def cause_of(reason: str) -> HaltCause:
    """Return the cause of a halt. The message decides only if the node logged no cause."""
    if isinstance(reason, _ReasonWithCause):
        return reason.cause
    for phrase, cause in _RELEASED_PHRASES.items():
        if phrase in reason:
            return cause
    return HaltCause.INTERNAL_ERROR
