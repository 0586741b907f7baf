"""The drill step that limits the nodes' peak memory."""

from __future__ import annotations

from typing import Annotated

import msgspec

from loadtest.drills.steps import Step, StepContext
from loadtest.runs.memory import peak_memory_mib
from loadtest.runs.watch import DrillFailed, StepCheckFailed


class PeakMemory(Step, frozen=True, tag="peak-memory"):
    """Require that no running node has ever had more than `max_mib` of resident memory.

    The nodes must run on this machine.
    """

    max_mib: Annotated[float, msgspec.Meta(gt=0)]

    def __call__(self, context: StepContext) -> None:
        """Log the largest peak resident set size of a node, and fail if it is too large."""
        cluster = context.cluster
        pids = [pid for node in cluster.topology.nodes if (pid := cluster.pid(node.name))]
        try:
            peak_mib = peak_memory_mib(pids)
        except OSError as problem:
            raise DrillFailed(f"cannot read a node's memory: {problem}") from problem
        if peak_mib is None:
            raise DrillFailed("cannot read the nodes' memory: none runs on this machine")
        measured = f"{peak_mib:.0f} MiB, limit {self.max_mib:g} MiB"
        if peak_mib > self.max_mib:
            raise StepCheckFailed(f"a node's peak memory is {measured}")
        context.log.note("peak memory of a node", measured)
