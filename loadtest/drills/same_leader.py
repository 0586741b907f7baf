"""The drill step that rules out a further failover."""

from __future__ import annotations

from loadtest.drills.steps import Step, StepContext
from loadtest.runs.watch import StepCheckFailed


class ExpectSameLeader(Step, frozen=True, tag="expect-same-leader"):
    """Wait for a leader, and require that no other is elected for `for_s` seconds."""

    for_s: float
    within_s: float = 30.0

    def __call__(self, context: StepContext) -> None:
        """Compare the leader's epoch before and after the wait."""
        before = context.observer.await_leader(self.within_s, lambda leader: "")
        context.load.hold(self.for_s)
        after = context.observer.await_leader(self.within_s, lambda leader: "")
        if after.epoch != before.epoch:
            raise StepCheckFailed(
                f"the leader changed from {before.node} (epoch {before.epoch}) "
                f"to {after.node} (epoch {after.epoch})"
            )
        context.log.note("the leader stayed", f"{after.node}, epoch {after.epoch}")
