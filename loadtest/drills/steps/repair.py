"""The drill steps that undo faults, and wait for the processes to return."""

from typing import Final

from loadtest.drills.control.operator_policy import OperatorPolicy
from loadtest.drills.steps.base import LoadContext, Step, StepContext
from loadtest.runs.watch import (
    WaitTimeout,
)
lazy from deploy.operations.reconfiguration.safety import ready


class Heal(Step, frozen=True, tag="heal"):
    """Undo all active faults, only the `latest` one, or only those on `target`.

    With a downtime limit, first wait until payments have resumed or that limit has passed.
    """

    latest: bool = False
    target: str = ""

    def __call__(self, context: LoadContext) -> None:
        """Heal all faults, only the latest one, or those on `target`."""
        context.load.outlast_outage()
        context.nemesis.heal(self.target, everything=not self.latest)


class Operators(Step, frozen=True, tag="operators"):
    """Follow the runbooks as an on-call operator would.

    If payments do not resume in `within_s` and failover is manual, promote the standby. Then
    reinitialise any node whose data was discarded by a forced failover. With the `policy`
    "fail-over", also promote it where automatic failover did not; with "wait", never.
    Except with "wait", first resume a restarted site that waits for a site which is off.
    """

    within_s: float = 6.0
    policy: OperatorPolicy = OperatorPolicy.RUNBOOK

    def __call__(self, context: StepContext) -> None:
        """Let the scripted operator take any recovery action that the faults require."""
        context.operators.act(self.within_s, context.nemesis.done, self.policy)


_RECOVERY_POLL_S: Final = 1.0


class AwaitRecovery(Step, frozen=True, tag="recovered"):
    """Wait until every node, etcd member and coordinator without an active fault is in service."""

    within_s: float = 60.0

    def __call__(self, context: StepContext) -> None:
        """Wait for the processes, and name those that are missing after `within_s`."""
        cluster, topology = context.cluster, context.cluster.topology
        expected = {each.name for each in topology.nodes} | {each.name for each in topology.etcd}
        expected |= {each.name for each in topology.coordinators}
        expected -= context.nemesis.down()
        missing = set(expected)

        def has_recovered() -> bool:
            """Poll once, and return whether no process is missing."""
            nonlocal missing
            missing = expected - ready(cluster.view())
            return not missing

        if not cluster.wait(has_recovered, self.within_s, _RECOVERY_POLL_S):
            names = ", ".join(sorted(missing))
            raise WaitTimeout(f"not back in service after {self.within_s:.0f} s: {names}")
        context.log.note("all processes are in service")
