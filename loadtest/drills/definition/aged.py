"""Checks that a drill can start from a preloaded ledger, and adapts its timeouts to that."""

from typing import Final

from msgspec.structs import replace

from deploy.clusters.interface import Ability, NotAble
from deploy.local.kinds import Kind
from deploy.topology import Topology
from loadtest.drills.definition.drill import Drill
from loadtest.drills.steps.repair import AwaitRecovery
from loadtest.drills.steps.replication import AwaitInSync, AwaitRedundancy, SnapshotTaken
from loadtest.drills.steps.service import Alarm

_MARGIN: Final = 2.0
_PROCESSING_BYTES_S: Final = 4 * 1024 * 1024
"""A low estimate of how fast a busy machine creates, verifies and installs a snapshot."""


def require_preloadable(drill: Drill, topology: Topology) -> None:
    """Raise `NotAble` if the drill has `settled`, but its cluster cannot be preloaded."""
    for applies, need in (
        (topology.postgres, "the embedded engine"),
        (drill.on in (Kind.DOCKER, Kind.SSH), "a temporary cluster on processes or netns"),
        (drill.begins_as, "a drill without a cutover"),
    ):
        if drill.settled and applies:
            raise NotAble(f"{drill.name}: a preloaded ledger (settled) needs {need}")


def extend_timeouts(drill: Drill, topology: Topology, ledger_bytes: int) -> Drill:
    """Return the drill with more time for each step that may wait for a pass over the ledger.

    Those are the waits for a rebuilt node, and for the page scan to find a flipped bit.
    """
    limits = topology.limits
    rebuild_s = ledger_bytes * (1 / limits.snapshot_bytes_s + 1 / _PROCESSING_BYTES_S)
    scan_s = ledger_bytes / limits.scrub_bytes_s if Ability.CORRUPT in drill.needs else 0.0
    steps, longest_s = list(drill.steps), drill.longest_s
    for number, step in enumerate(drill.steps):
        if isinstance(step, Alarm | AwaitInSync | AwaitRecovery | AwaitRedundancy | SnapshotTaken):
            extra_s = round(_MARGIN * (scan_s if isinstance(step, Alarm) else rebuild_s))
            steps[number] = replace(step, within_s=step.within_s + extra_s)
            longest_s += extra_s
    return replace(drill, steps=tuple(steps), longest_s=longest_s)
