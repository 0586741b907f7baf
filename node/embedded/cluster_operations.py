"""Runs an operator's cluster changes on a replica: leadership transfers and upgrades.

It also verifies the epoch of a forced failover. `ReplicatedLedger` delegates these calls here.
"""

import asyncio
from collections.abc import Awaitable, Callable

from coordinator.keyvalue import EtcdRequestError
from kessai_wire.control_pb2 import FinishUpgradeReply, MoveReply
from node.embedded.driver import Driver
from node.embedded.status import upgrade_blocker
from node.engine import EtcdUnavailable
from node.ledger.commands import newest_format
from node.replication import Replica
from node.replication import interface as core
from node.replication.leader import Leader


def not_leader_message(replica: Replica) -> str:
    """Return the refusal for an operator's request that only the leader can serve."""
    return f"this node is not the leader (leader: {replica.leader or 'unknown'})"


class ClusterOperations:
    """Passes an operator's requests to the replica, and builds the replies. Event loop only."""

    def __init__(self, driver: Driver, *, before_transfer: Callable[[], Awaitable[None]]) -> None:
        self._before_transfer = before_transfer
        self._driver = driver
        self._replica = driver.replica
        self._no_change_in_flight = asyncio.Event()  # refers to configuration changes

    def on_step(self) -> None:
        """Wake a waiting log format upgrade if no cluster configuration change is in progress.

        Called after each replica step.
        """
        if self._no_change_in_flight.is_set():
            return
        role = self._replica.role
        if not isinstance(role, Leader) or role.change is None:
            self._no_change_in_flight.set()

    async def start_transfer(
        self, request: core.HandoverRequested | core.SwitchRequested
    ) -> MoveReply:
        """Start a leadership transfer; reply with its target or the reason for rejecting it."""
        await self._before_transfer()
        leader = self._replica.role
        if not isinstance(leader, Leader):
            return MoveReply(reason=not_leader_message(self._replica))
        before = leader.move
        self._driver.process(request)
        if self._replica.role is leader and leader.move is not None and leader.move is not before:
            return MoveReply(started=True, target=leader.move.target.node)
        return MoveReply(reason=leader.move_refused or self._replica.state.last_change)

    async def finish_upgrade(self, copies_min: int) -> FinishUpgradeReply:
        """Switch the cluster to the newest log format once every node supports it (E6).

        Also raise `copies_min`, the fewest disks that must hold a commit.
        """
        state, leader = self._replica.state, self._replica.role
        if not isinstance(leader, Leader):
            return FinishUpgradeReply(refused=not_leader_message(self._replica))
        reads = {state.me.node: newest_format()}
        for node in state.identity.peers:
            record = self._driver.session.nodes.get(node)
            reads[node] = record.log_format if record is not None else 0
        newest = max(reads.values())
        refused = "; ".join(upgrade_blocker(*each) for each in reads.items() if each[1] < newest)
        copies_min = max(copies_min, leader.configuration.copies_min)
        due = newest > state.log_format or copies_min > leader.configuration.copies_min
        if not refused and due:
            self._no_change_in_flight.clear()
            self._driver.process(core.UpgradeRequested(newest, copies_min))
            refused = leader.move_refused
            if not refused:
                await self._no_change_in_flight.wait()
                if state.log_format < newest or leader.configuration.copies_min < copies_min:
                    refused = f"the change was not made ({state.last_change}): try again"
        return FinishUpgradeReply(log_format=state.log_format, refused=refused)

    def set_copies_min(self, copies_min: int) -> str:
        """Start raising or lowering `copies_min` (E7). Return the reason for a refusal, or ""."""
        leader = self._replica.role
        if not isinstance(leader, Leader):
            return not_leader_message(self._replica)
        self._driver.process(core.CopiesMinRequested(copies_min))
        return leader.move_refused

    async def is_forced_failover_epoch(self, epoch: int) -> bool:
        """Whether a forced failover holds the leader key at `epoch`.

        Promising a fabricated epoch would lock out every leader below it.
        """
        try:
            return await self._driver.session.promotion_epoch() == epoch
        except EtcdRequestError as problem:
            raise EtcdUnavailable(f"cannot verify epoch {epoch} in etcd: {problem}") from problem
