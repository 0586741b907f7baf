"""A fake two-site cluster with scripted statuses, recorded operations and a virtual clock."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.interface import Ability, Cluster, Impairment
from deploy.clusters.node_client import NodeStatus, PeerStatus
from deploy.clusters.roles import within
from deploy.topology import Topology
from kessai_wire.control_pb2 import MoveReply
from node.storage.faults import DiskFault
from tests.deploy.small import status, two_sites


def peer(name: str, *, lag: int = 0, connected: bool = True) -> PeerStatus:
    """Return a follower's status as its leader reports it."""
    return PeerStatus(name, f"d{name}", connected, lag, 10, name[0])


def leader(*peers: PeerStatus, **changed: Any) -> NodeStatus:
    """Return the status of the leader a1, with all of `peers` in sync."""
    names = ("a1", *(each.node for each in peers))
    fields = {
        "epoch": 7,
        "commit_index": 100,
        "last_index": 100,
        "in_sync": tuple(f"{name}/d{name}" for name in names if name[0] == "a"),
        "standby_in_sync": tuple(f"{name}/d{name}" for name in names if name[0] == "b"),
        "peers": peers,
        "mode": "in sync",
    }
    return status("a1", "leader", **{**fields, **changed})


HEALTHY = leader(peer("a2"), peer("b1"), peer("b2"))


class FakeCluster(Cluster):
    """Returns one of `leader_statuses` per poll and repeats the last; None means no leader.

    `actions` records the operations, and `impairments` the current network faults. `failures` maps
    an operation to the exception that it raises.
    """

    def __init__(
        self, *leader_statuses: NodeStatus | None, topology: Topology | None = None
    ) -> None:
        self.topology = topology or two_sites()
        self.abilities = frozenset(Ability)
        self.leader_statuses = list(leader_statuses) or [HEALTHY]
        self.up: tuple[str, ...] = ("a1", "a2")
        self.actions: list[str] = []
        self.failures: dict[str, BaseException] = {}
        self.impairments: set[Impairment] = set()
        self._now_ms = 0.0
        self._down = set()

    def record(self, *words: object) -> None:
        """Record an operation, or raise its exception from `failures`."""
        action = " ".join(map(str, words))
        if action in self.failures:
            raise self.failures[action]
        self.actions.append(action)

    def take_actions(self) -> list[str]:
        """Return and clear the recorded operations."""
        actions, self.actions = self.actions, []
        return actions

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        leader_status = (
            self.leader_statuses.pop(0)
            if len(self.leader_statuses) > 1
            else self.leader_statuses[0]
        )
        unreachable = dict.fromkeys(node.name for node in self.topology.nodes)
        return {**unreachable, "b1": status("b1", last_index=70), "a1": leader_status}

    def view(self) -> ClusterStatus:
        return ClusterStatus(self.topology, self.statuses())

    def running(self) -> tuple[str, ...]:
        return tuple(name for name in self.up if name not in self._down)

    def _expand(self, names):
        return {each for name in names for each in within(name, self.topology)}

    def etcd_leader(self) -> str:
        return "e1"

    def read_log(self, name: str, from_byte: int = 0) -> bytes:
        return b"before\n"[from_byte:]

    def now_ms(self) -> float:
        return self._now_ms

    def sleep(self, seconds: float) -> None:
        self._now_ms += seconds * 1000

    def start(self, names: Sequence[str] = (), *, wait_s: float = 60.0) -> None:
        self.record("start", *names)
        self._down -= self._expand(names)

    def stop(self, names: Sequence[str] = (), *, grace_s: float = 10.0) -> None:
        self.record("stop", *names)
        self._down |= self._expand(names)

    def handover(self, leader: str) -> MoveReply:
        self.record("handover", leader)
        self.leader_statuses = [replace(HEALTHY, node="a2")]
        return MoveReply(started=True, target="a2")

    def switch_site(self, leader: str, site: str) -> MoveReply:
        self.record("switch", leader, site)
        self.leader_statuses = [replace(HEALTHY, active_site=site, site=site)]
        return MoveReply(started=True, target="b1")

    def kill(self, names: Iterable[str]) -> None:
        self.record("kill", *names)
        self._down |= self._expand(names)

    def pause(self, names: Iterable[str]) -> None:
        self.record("pause", *names)

    def resume(self, names: Iterable[str]) -> None:
        self.record("resume", *names)

    def replace_disk(self, node: str) -> None:
        self.record("replace-disk", node)

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        settings = {} if fault is None else msgspec.to_builtins(fault)
        self.record("set-disk", node, *(f"{key}={each}" for key, each in settings.items() if each))

    def set_clock(self, node: str, offset_s: int) -> None:
        self.record("set-clock", node, offset_s)

    def set_network(self, wrong: Collection[Impairment]) -> None:
        self.impairments = set(wrong)
