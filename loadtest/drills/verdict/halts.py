"""Finds the nodes that halted although nothing that the drill did explains it.

Each fault says in `Fault.explains_halt` which halts it causes. Times are not compared for a node
whose clock the drill has shifted.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from loadtest.drills.faults import FAULTS
from loadtest.drills.halt_reason import cause_of, read_reason
from loadtest.evidence.events import AnyEvent, Entry, Healed, Injected, OperatorCommand
from node.replication.interface import HaltCause

_CLOCK_ERROR_MS: Final = 2_000.0  # between a node's log and the runner's
_DISCARDING_FLAGS: Final = frozenset({"--allow-data-loss", "--last-site"})


@dataclass(frozen=True, slots=True)
class Halts:
    """Why each node halted without an injected cause, and the nodes with an `incomplete` log."""

    reasons: dict[str, str]
    incomplete: tuple[str, ...] = ()

    def describe_gaps(self) -> str:
        """Name the logs that are missing or incomplete."""
        return f"the log of {', '.join(self.incomplete)} is missing or incomplete"


def find_halts(
    events: Sequence[AnyEvent], logs: Sequence[Entry], unlogged: Collection[str] = ()
) -> Halts:
    """Search `logs`, which are on the clock of `events`. Those of `unlogged` nodes are missing."""
    reasons: dict[str, str] = {}
    for entry in logs:
        if entry.event == "halted" and not _is_explained(entry, events):
            reasons.setdefault(entry.node, entry.detail)
    incomplete = {*unlogged, *(e.node for e in logs if e.node and e.event == "dropped")}
    return Halts(reasons, tuple(sorted(incomplete)))


def _is_explained(halt: Entry, events: Sequence[AnyEvent]) -> bool:
    """Whether a forced failover, or a fault that was then active on the node, explains a halt."""
    faults = [e for e in events if isinstance(e, Injected) and halt.node in e.targets]
    error_ms = math.inf if any(e.fault == "wrong-clock" for e in faults) else _CLOCK_ERROR_MS
    reason = read_reason(halt)
    if cause_of(reason) is HaltCause.DISCARDED:
        return any(
            isinstance(each, OperatorCommand)
            and not _DISCARDING_FLAGS.isdisjoint(each.command.split())
            and each.at_ms - error_ms <= halt.at_ms
            for each in events
        )
    healed_ms = {e.id: e.at_ms for e in events if isinstance(e, Healed) and e.target == halt.node}
    return any(
        each.fault in FAULTS
        and FAULTS[each.fault].explains_halt(reason)
        and each.at_ms - error_ms <= halt.at_ms <= healed_ms.get(each.id, math.inf) + error_ms
        for each in faults
    )
