"""The drill step that times a fault within an asynchronous standby's replication cycle."""

from __future__ import annotations

from typing import Final

from loadtest.drills.steps import Step, StepContext
from loadtest.runs.watch import DrillFailed

_POLL_INTERVAL_S: Final = 0.05  # a batch that is noticed late adds to the loss
_TIMEOUT_CYCLES: Final = 3
_MIN_TIMEOUT_S: Final = 10.0


class AwaitMidCycle(Step, frozen=True, tag="mid-cycle"):
    """Wait until halfway between two batches to an asynchronous standby, if there is one.

    The loss of the active site at that moment loses the average number of payments.
    """

    def __call__(self, context: StepContext) -> None:
        """Wait until the standby's log grows, and then for half of its replication interval."""
        standby = max(context.cluster.topology.sites, key=lambda site: site.batch_every_ms)
        cycle_s = standby.batch_every_ms / 1000
        if not cycle_s:
            return
        first_indexes: dict[str, int] = {}

        def has_new_batch() -> bool:
            """Whether a standby node's log has grown since that node first responded."""
            for name, status in context.observer.statuses().items():
                if status and status.site == standby.name:
                    first_indexes.setdefault(name, status.last_index)
                    if status.last_index > first_indexes[name]:
                        return True
            return False

        within_s = max(_MIN_TIMEOUT_S, _TIMEOUT_CYCLES * cycle_s)
        if not context.cluster.wait(has_new_batch, within_s, _POLL_INTERVAL_S):
            raise DrillFailed(f"site {standby.name} received no batch within {within_s:g} s")
        context.log.note(f"site {standby.name} received a batch")
        context.load.hold(cycle_s / 2)
