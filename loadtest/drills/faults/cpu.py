"""CPU starvation of one node."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Annotated, Final

from msgspec import Meta

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Cluster
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
from loadtest.stress.cpu_limit import cpu_limit

_LIMITERS: Final[dict[tuple[Cluster, str], ExitStack]] = {}
"""The running limiters, by cluster and node. They also end when this process does."""


class LimitCpu(Fault, frozen=True, tag="limit-cpu"):
    """Limit a node to `cores` of CPU, like a cgroup quota. It must be a process on this machine."""

    cores: Annotated[float, Meta(gt=0)]

    needs = frozenset({Ability.PAUSE})
    target_kinds = (TargetKind.NODE,)
    words = ("CPU of {} limited", "{} CPU 制限")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Limit each target process to `cores` of CPU by pausing it periodically."""
        for name in names:
            pid = cluster.pid(name)
            if pid is None:
                raise ClusterError(f"limit-cpu: {name} is not a running process on this machine")
            limiters = _LIMITERS.setdefault((cluster, name), ExitStack())
            limiters.enter_context(cpu_limit([pid], self.cores))

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Remove the CPU limit from each target process."""
        for name in names:
            _LIMITERS.pop((cluster, name), ExitStack()).close()

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the target process is paused now, as the CPU limiter does to it."""
        return cluster.is_paused(name)
