"""Runs in place of a node whose data was found damaged at startup, until it is rebuilt."""

from pathlib import Path

from coordinator.etcd.client import EtcdClient
from coordinator.tls.connections import Credentials
from kessai_wire.control_pb2 import NodeStatus
from node.embedded.halted_process import HaltedNode
from node.embedded.status import add_damage
from node.rebuild.rebuilder import Rebuilder
from node.replication.interface import HaltCause
from node.serving import REBUILD
from node.settings import Settings
from node.storage import DAMAGED, StoreCorrupt


class DamagedNode(HaltedNode):
    """A halted node that waits for permission to replace its data."""

    cause = HaltCause.DAMAGED

    def __init__(
        self,
        settings: Settings,
        problem: StoreCorrupt,
        tls: Credentials | None,
        settings_file: Path | None = None,
    ) -> None:
        super().__init__(settings, f"storage failed: {DAMAGED}: {problem}", tls, settings_file)

    def _connect_etcd(self) -> EtcdClient:
        """Create the etcd client, and the rebuilder that asks for permission through it."""
        etcd = super()._connect_etcd()
        self._rebuilder = Rebuilder(self._settings, etcd, self._runtime.log_event)
        return etcd

    async def _await_remedy(self) -> int:
        """Wait for permission to rebuild."""
        await self._rebuilder.acquire(self._disk, self._reason)
        return REBUILD

    def _add_cause(self, status: NodeStatus) -> None:
        """Add the damage and the state of the rebuild."""
        add_damage(status, self._reason, self._rebuilder.state)
