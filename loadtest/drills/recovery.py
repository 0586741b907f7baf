"""The drill step that requires every process of the cluster to be back in service."""

from __future__ import annotations

from typing import Final

from deploy.operations.reconfiguration.safety import ready
from loadtest.drills.steps import Step, StepContext
from loadtest.runs.watch import WaitTimeout

_POLL_INTERVAL_S: Final = 1.0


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

        if not cluster.wait(has_recovered, self.within_s, _POLL_INTERVAL_S):
            names = ", ".join(sorted(missing))
            raise WaitTimeout(f"not back in service after {self.within_s:.0f} s: {names}")
        context.log.note("all processes are in service")
