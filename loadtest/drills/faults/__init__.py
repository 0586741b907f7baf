"""What a drill may do to a cluster: each subclass of `Fault` in a module here is found."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar, Final

import msgspec

from deploy.clusters.interface import Ability, Cluster, Impairment
from deploy.topology import Topology
from loadtest.drills.targets import TargetKind, kind_of


class Fault(msgspec.Struct, frozen=True, tag_field="do", forbid_unknown_fields=True):
    """Something done to a cluster. `target`: a part such as "leader", or a name
    (loadtest/drills/targets.py).

    What is wrong with the network as long as it lasts follows from `impairments`; anything else is
    done by `inject` and undone by `heal`, which get the names behind the target.
    """

    target: str

    needs: ClassVar[frozenset[Ability]] = frozenset()
    """What the cluster must be able to do."""

    target_kinds: ClassVar[tuple[TargetKind, ...]] = tuple(TargetKind)
    """The targets it supports. A drill that names another kind is rejected on loading."""

    words: ClassVar[tuple[str, str]]
    """What a report calls it, in English and Japanese; {} is whom it is done to."""

    lasts: ClassVar[bool] = True
    """Is it there until it is healed?"""

    @property
    def targets(self) -> tuple[str, ...]:
        """All that it is done to, at one moment."""
        return (self.target,)

    def missing(self, topology: Topology) -> str:
        """What it takes beside its targets that this topology does not have; empty: nothing."""
        return ""

    def unsupported(self, topology: Topology) -> str:
        """Why one of its targets is of the wrong kind; empty if all are supported."""
        for part in self.targets:
            if kind_of(part, topology) not in (None, *self.target_kinds):
                expected = " or ".join(self.target_kinds)
                return f"target {part!r} is not supported by this fault; expected {expected}"
        return ""

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the fault's effect on one target can be observed now. Must not wait.

        It is polled until it is true or the fault is healed; if it stays false, the drill cannot
        pass. None means that there is no way to observe it. By default, one of the fault's
        `impairments` must have affected the network.
        """
        seen = set()
        for impairment in self.impairments(cluster.topology, [name]):
            if hit := cluster.impairment_hit(impairment):
                return True
            seen.add(hit)
        return False if seen == {False} else None

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Do it. Raises `ClusterError`."""

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Undo it for these, which may be some of those that it was done to. Raises
        `ClusterError`."""

    def impairments(self, topology: Topology, names: Sequence[str]) -> Iterable[Impairment]:
        """What is wrong with the network."""
        return ()


for _module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{_module.name}")

FAULTS: Final[Mapping[str, type[Fault]]] = {
    str(kind.__struct_config__.tag): kind for kind in Fault.__subclasses__()
}
"""Every fault by the name that a drill's file has for it."""
