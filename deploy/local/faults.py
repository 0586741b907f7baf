"""Injects disk, clock and acquirer faults into a local cluster, and observes their effect."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec

from coordinator.settings import SettingsError
from deploy.acquirer.settings import change_behaviour, reset_behaviour
from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Corruption
from deploy.clusters.live import LiveCluster
from deploy.local import observe
from deploy.local.bit_flip import BitFlip, flip_random_bit
from deploy.local.folder import Folder
from deploy.local.tools import faketime
from node.storage.faults import DiskFault


class FileFaults(LiveCluster):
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

    def acquirer_folder(self, name: str) -> Path:
        """Returns the folder of a test acquirer's books. Raises `ClusterError` for another name."""
        known = [each.name for each in self.topology.simulated_acquirers]
        if name not in known:
            listed = f"; expected one of {', '.join(known)}" if known else ", which has none"
            cluster = self.topology.cluster
            raise ClusterError(f"{name!r} is not a test acquirer of {cluster}{listed}")
        return self._folder.data(name)

    def set_acquirer_behaviour(self, name: str, **fields: float | bool | str) -> None:
        """Changes how a test acquirer treats the requests that it reads from now on."""
        try:
            change_behaviour(self.acquirer_folder(name), **fields)
        except (SettingsError, OSError) as problem:
            raise ClusterError(f"cannot change {name}: {problem}") from problem

    def reset_acquirer_behaviour(self, name: str) -> None:
        """Returns a test acquirer to the behaviour in the topology."""
        reset_behaviour(self.acquirer_folder(name))

    def _node(self, name: str) -> str:
        """Returns `name` after checking that it names a node. Raises `ClusterError`."""
        if name not in self._nodes:
            raise ClusterError(f"{name!r} is not a node; expected one of {', '.join(self._nodes)}")
        return name
