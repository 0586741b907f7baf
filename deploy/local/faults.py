"""Injects disk and clock faults into the nodes of a local cluster, and observes their effect."""

from __future__ import annotations

import random

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Corruption
from deploy.clusters.live import LiveCluster
from deploy.local import observe
from deploy.local.bit_flip import BitFlip, flip_random_bit
from deploy.local.folder import Folder
from deploy.local.tools import faketime
from node.storage.faults import DiskFault


class NodeFaults(LiveCluster):
    """The methods of `ProcessCluster` that work through the files in its state directory."""

    _folder: Folder
    _flips: dict[str, BitFlip]
    _nodes: list[str]

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        """Injects a disk fault by writing the file that the node's storage polls for faults."""
        if Ability.DISK_FAULTS not in self.abilities:
            self._lacks(Ability.DISK_FAULTS)
        file = self._folder.disk_fault(self._node(node))
        if fault is None:
            file.unlink(missing_ok=True)
        else:
            self._folder.write(file, msgspec.json.encode(fault))

    def corrupt_disk(self, node: str, rng: random.Random) -> str:
        """Flips one random bit in a node's database, and returns a description of that bit."""
        if Ability.CORRUPT not in self.abilities:
            self._lacks(Ability.CORRUPT)
        flip = self._flips[node] = flip_random_bit(self._folder.data(self._node(node)), rng)
        return str(flip)

    def set_clock(self, node: str, offset_s: int) -> None:
        """Shifts a node's wall clock through libfaketime. Takes effect within two seconds."""
        if Ability.CLOCK not in self.abilities:
            self._lacks(Ability.CLOCK)
        self._folder.write(self._folder.clock(self._node(node)), faketime.moved_by(offset_s))

    def disk_fault_hit(self, node: str) -> bool:
        """Whether the node's log shows that the injected disk fault has affected its I/O."""
        return observe.disk_fault_hit(self._folder.disk_fault(node), self.read_log(node))

    def corruption(self, node: str) -> Corruption | None:
        """Reports whether the bit error injected into a node's database is still present."""
        return self._flips[node].state() if node in self._flips else None

    def clock_is_offset(self, node: str, offset_s: int) -> bool:
        """Whether the node reports a wall clock that is `offset_s` off ours, as injected."""
        return observe.clock_is_offset(self._status_poll(), node, offset_s)

    def _node(self, name: str) -> str:
        """Returns `name` after checking that it names a node. Raises `ClusterError`."""
        if name not in self._nodes:
            raise ClusterError(f"{name!r} is not a node; expected one of {', '.join(self._nodes)}")
        return name
