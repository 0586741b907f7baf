"""Runs a cluster on a virtual network, with one network namespace per host."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, ClassVar, Self

from deploy.clusters.interface import TERMINALS, Impairment
from deploy.local.kinds import ABILITIES, Kind
from deploy.local.network import network
from deploy.local.processes import ProcessCluster
from deploy.topology import Topology


class NetnsCluster(ProcessCluster):
    """A cluster in network namespaces, which supports all network faults.

    Call `namespaces.enter` first. The network exists for the duration of the `with` block.
    """

    ABLE: ClassVar = ABILITIES[Kind.NETNS]

    def __init__(self, topology: Topology, root: Path, **options: Any) -> None:
        self._network = network.Network(topology)
        super().__init__(self._network.layout.topology, root, **options)

    def __enter__(self) -> Self:
        self._network.__enter__()
        return super().__enter__()

    def take_away(self) -> None:
        """Deletes the cluster's network namespaces."""
        self._network.__exit__()

    def command_on(self, host: str, command: Sequence[str]) -> list[str]:
        """Wraps `command` so that it runs in the host's network namespace."""
        return network.command_on(TERMINALS if host in self._acquirers else host, command)

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """Replaces the active network faults."""
        self._network.set(wrong)

    def impairment_hit(self, impairment: Impairment) -> bool:
        """Whether an injected network fault has dropped or delayed packets, or holds links down."""
        return self._network.hit(impairment)
