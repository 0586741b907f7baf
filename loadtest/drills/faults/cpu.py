"""CPU starvation of nodes."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Annotated, Final

from msgspec import Meta

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Cluster
from deploy.clusters.roles import nodes_within
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
lazy from loadtest.stress.cpu_limit import cpu_limit


@dataclass
class _Limiters:
    """The limiters of one target, and how to ask the latest whether it has paused a process."""

    running: ExitStack = field(default_factory=ExitStack)
    has_paused: Callable[[], bool] = lambda: False


_LIMITERS: Final[dict[tuple[Cluster, str], _Limiters]] = {}
"""The running limiters, by cluster and target. They also end when this process does."""


class LimitCpu(Fault, frozen=True, tag="limit-cpu"):
    """Limit a node, or each node of a site, to `cores` of CPU, like a cgroup quota.

    A node must be a process on this machine. With `if_local`, any other is left as it is.
    """

    cores: Annotated[float, Meta(gt=0)]
    if_local: bool = False

    needs = frozenset({Ability.PAUSE})
    target_kinds = (TargetKind.NODE, TargetKind.SITE)
    words = ("CPU of {} limited", "{} CPU 制限")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Limit each target process to `cores` of CPU by pausing it periodically."""
        for name in names:
            nodes = nodes_within([name], cluster.topology)
            pids = [pid for node in nodes if (pid := cluster.pid(node))]
            if pids:
                limiters = _LIMITERS.setdefault((cluster, name), _Limiters())
                limiters.has_paused = limiters.running.enter_context(cpu_limit(pids, self.cores))
            elif not self.if_local:
                raise ClusterError(f"limit-cpu: {name} is not a running process on this machine")

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Remove the CPU limit from each target process."""
        for name in names:
            _LIMITERS.pop((cluster, name), _Limiters()).running.close()

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the limiter has paused a target process; None if none is limited."""
        limiters = _LIMITERS.get((cluster, name))
        return None if limiters is None else limiters.has_paused()
