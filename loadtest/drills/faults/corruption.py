"""Silent corruption of a node's stored data."""

import random
from collections.abc import Sequence
from typing import Final, Self

import msgspec

from deploy.clusters.interface import Ability, Cluster, Corruption
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind

_POLL_INTERVAL_S: Final = 0.25


class CorruptDisk(Fault, frozen=True, tag="corrupt-disk"):
    """Flip one random bit in the database file of a running node.

    A node may overwrite the bit before it reads it. The step therefore watches for up to `within_s`
    until the node halts, and flips another bit whenever that happens. `seed` chooses the bits; by
    default it is the drill's seed.
    """

    seed: int | None = None
    within_s: float = 30.0

    needs = frozenset({Ability.CORRUPT, Ability.NEW_DISK})
    target_kinds = (TargetKind.NODE,)
    words = ("data of {} corrupted", "{} データ破損")

    def with_seed(self, seed: int) -> Self:
        """Use the run's seed to choose the bit, unless the drill file gives one."""
        return self if self.seed is not None else msgspec.structs.replace(self, seed=seed)

    def inject(self, cluster: Cluster, names: Sequence[str]) -> str:
        """Flip a bit on each target, and wait for the node to detect it."""
        rng = random.Random(self.seed)
        flips = [f"{name}: {cluster.corrupt_disk(name, rng)}" for name in names]

        def is_detected() -> bool:
            """Whether every node has found its damage. Flips another bit if one was overwritten."""
            states = {name: cluster.corruption(name) for name in names}
            damaged = _damaged(cluster)
            pending = [
                n for n in names if n not in damaged and states[n] is not Corruption.ARCHIVED
            ]
            for name in pending:
                if states[name] is Corruption.OVERWRITTEN:
                    flips.append(f"{name}: overwritten, {cluster.corrupt_disk(name, rng)}")
            return not pending

        cluster.wait(is_detected, self.within_s, _POLL_INTERVAL_S)
        return f"seed {self.seed}; {'; '.join(flips)}"

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Replace the disk, unless the node has done so by itself."""
        for name in names:
            if cluster.corruption(name) is not Corruption.ARCHIVED:
                cluster.stop([name])
            if cluster.corruption(name) is not Corruption.ARCHIVED:  # or while it was stopping
                cluster.replace_disk(name)
        cluster.start(names)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the injected bit flip is still on disk or was detected; None if unknown."""
        state = cluster.corruption(name)
        if state is None:
            return None
        return state is not Corruption.OVERWRITTEN or name in _damaged(cluster)


def _damaged(cluster: Cluster) -> set[str]:
    """Return the names of the nodes that report damaged data."""
    return {name for name, status in cluster.statuses().items() if status and status.damaged}
