"""The drill steps about the processor time and memory of a cluster's processes."""

import random
from typing import Annotated, Final

import msgspec

from deploy.clusters.interface import Ability
from loadtest.drills.steps.base import Step, StepContext
from loadtest.evidence.events import (
    Healed,
    Injected,
    Observed,
)
from loadtest.runs.memory import peak_memory_mib
from loadtest.runs.watch import (
    DrillFailed,
    StepCheckFailed,
)

_SHORTEST_MS: Final = 50.0


class StarveCpu(Step, frozen=True, tag="busy"):
    """Simulate CPU starvation by repeatedly pausing all of the cluster's processes for `for_s`.

    Each pause lasts from 50 ms to `longest_ms`, and is followed by an equal time running.
    """

    for_s: float
    longest_ms: float = 2000.0

    needs = frozenset({Ability.PAUSE})

    def __call__(self, context: StepContext) -> None:
        """Pause and resume all processes at random intervals for `for_s`."""
        number, target = len(context.nemesis.done), "all processes"
        context.log.add(Injected(number, "busy", (target,)))
        until_ms = context.cluster.now_ms() + self.for_s * 1000
        draw = random.Random(0)
        paused: bool | None = False
        while context.cluster.now_ms() < until_ms:
            # Log-uniform, like the pauses of a busy machine.
            for_ms = _SHORTEST_MS * (self.longest_ms / _SHORTEST_MS) ** draw.random()
            running = context.cluster.running()
            try:
                context.cluster.pause(running)
                context.cluster.sleep(for_ms / 1000)
                paused = paused or context.cluster.is_paused(running[-1])
            finally:
                context.cluster.resume(running)
            context.cluster.sleep(for_ms / 1000)
        context.log.add(Observed("busy", target, paused))
        # With the exact time, the last pause does not look like an outage that a repair ended.
        context.log.add(Healed(number, target, began_ms=context.cluster.now_ms()))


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
