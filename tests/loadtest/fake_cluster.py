"""A cluster of two sites that says what a test wants, notes what is done to it, and where time
flies."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.interface import Ability, Cluster, Impairment
from deploy.clusters.node_client import NodeStatus, PeerStatus
from deploy.topology import Topology
from kessai_wire.control_pb2 import MoveReply
from loadtest.drills.targets import within
from node.storage.faults import DiskFault
from tests.deploy.small import status, two_sites


def peer(name: str, *, lag: int = 0, connected: bool = True) -> PeerStatus:
    """A replica as its leader sees it."""
    return PeerStatus(name, f"d{name}", connected, lag, 10, name[0])


def leader(*peers: PeerStatus, **changed: Any) -> NodeStatus:
    """a1 leads these, and all are in sync."""
    names = ("a1", *(each.node for each in peers))
    said = {
        "epoch": 7,
        "commit_index": 100,
        "last_index": 100,
        "in_sync": tuple(f"{name}/d{name}" for name in names if name[0] == "a"),
        "standby_in_sync": tuple(f"{name}/d{name}" for name in names if name[0] == "b"),
        "peers": peers,
        "mode": "in sync",
    }
    return status("a1", "leader", **{**said, **changed})


WHOLE = leader(peer("a2"), peer("b1"), peer("b2"))


class FakeCluster(Cluster):
    """`looks`: what its leader says at each look, the last one for ever; None: nobody leads.

    `done` is what was done to it, `wrong` what is wrong with its network; `broken` names what
    fails, and how.
    """

    def __init__(self, *looks: NodeStatus | None, topology: Topology | None = None) -> None:
        self.topology = topology or two_sites()
        self.abilities = frozenset(Ability)
        self.looks = list(looks) or [WHOLE]
        self.up: tuple[str, ...] = ("a1", "a2")
        self.done: list[str] = []
        self.broken: dict[str, BaseException] = {}
        self.wrong: set[Impairment] = set()
        self._now_ms = 0.0
        self._down = set()

    def act(self, *words: object) -> None:
        """Note it, or fail."""
        said = " ".join(map(str, words))
        if said in self.broken:
            raise self.broken[said]
        self.done.append(said)

    def taken(self) -> list[str]:
        """What was done since the last time."""
        done, self.done = self.done, []
        return done

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        leads = self.looks.pop(0) if len(self.looks) > 1 else self.looks[0]
        silent = dict.fromkeys(node.name for node in self.topology.nodes)
        return {**silent, "b1": status("b1", last_index=70), "a1": leads}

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
        self.act("start", *names)
        self._down -= self._expand(names)

    def stop(self, names: Sequence[str] = (), *, grace_s: float = 10.0) -> None:
        self.act("stop", *names)
        self._down |= self._expand(names)

    def handover(self, leader: str) -> MoveReply:
        self.act("handover", leader)
        self.looks = [replace(WHOLE, node="a2")]
        return MoveReply(started=True, target="a2")

    def switch_site(self, leader: str, site: str) -> MoveReply:
        self.act("switch", leader, site)
        self.looks = [replace(WHOLE, active_site=site, site=site)]
        return MoveReply(started=True, target="b1")

    def kill(self, names: Iterable[str]) -> None:
        self.act("kill", *names)
        self._down |= self._expand(names)

    def pause(self, names: Iterable[str]) -> None:
        self.act("pause", *names)

    def resume(self, names: Iterable[str]) -> None:
        self.act("resume", *names)

    def replace_disk(self, node: str) -> None:
        self.act("replace-disk", node)

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        told = {} if fault is None else msgspec.to_builtins(fault)
        self.act("set-disk", node, *(f"{key}={each}" for key, each in told.items() if each))

    def set_clock(self, node: str, offset_s: int) -> None:
        self.act("set-clock", node, offset_s)

    def set_network(self, wrong: Collection[Impairment]) -> None:
        self.wrong = set(wrong)
