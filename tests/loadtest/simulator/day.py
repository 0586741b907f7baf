"""A simulated day of two sites, for tests that look at it or act in it."""

from __future__ import annotations

from collections.abc import Iterable

from coordinator.configuration import Configuration
from coordinator.monitor.settings import Mode, Switching
from loadtest.simulator.events import EventKind, Observation, SimEvent
from loadtest.simulator.nemesis import FaultScheduler
from loadtest.simulator.plan import EtcdProfile, Fault, Setup
from loadtest.simulator.world import World

A, B = ("a1", "a2", "a3"), ("b1", "b2", "b3")


class Day(World):
    """Nothing goes wrong but the `troubles`; a1 leads at 2,000 ms. `told` is what has happened."""

    def __init__(self, *faults: Fault, mode: Mode = Mode.MANUAL, **settings) -> None:
        self.told: list[SimEvent] = []
        setup = Setup(
            {"a": A, "b": B},
            copies_min=2,
            switching=Switching(mode=mode),
            etcd=EtcdProfile(answer_lost=0.0, late=0.0),
            terminals=2,
            **settings,
        )
        super().__init__(7, setup, (self._hear,))
        self.scheduler = FaultScheduler(self, faults)
        self.begin()
        self.run(2_000)
        assert self.leader() == "a1"

    def _hear(self, told: Observation) -> None:
        if isinstance(told, SimEvent):
            self.told.append(told)

    def go(self, ms: float) -> None:
        """Let so much time pass."""
        self.run(self.timeline.now + ms)

    def lose(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            self.nodes[node].crash()

    @property
    def configuration(self) -> Configuration:
        """What etcd has."""
        assert self.etcd.configuration is not None
        return self.etcd.configuration

    def said(self, kind: EventKind, who: str = "") -> list[str]:
        """The details of what was told of this kind, of everybody or of one."""
        return [each.detail for each in self.told if each.kind is kind and who in ("", each.who)]
