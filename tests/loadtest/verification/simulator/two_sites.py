"""A simulated two-site cluster that tests can inspect and inject faults into."""

from collections.abc import Iterable

from coordinator.configuration import Configuration
from coordinator.monitor.settings import Mode, Switching
from loadtest.verification.simulator.events import EventKind, Observation, SimEvent
from loadtest.verification.simulator.faults.nemesis import FaultScheduler
from loadtest.verification.simulator.plan import EtcdProfile, Fault, Setup
from loadtest.verification.simulator.world import World

A, B = ("a1", "a2", "a3"), ("b1", "b2", "b3")


class TwoSiteSimulation(World):
    """A two-site cluster with only the given faults, run until a1 leads at 2,000 ms."""

    def __init__(self, *faults: Fault, mode: Mode = Mode.MANUAL, **settings) -> None:
        setup = Setup(
            {"a": A, "b": B},
            copies_min=2,
            switching=Switching(mode=mode),
            etcd=EtcdProfile(answer_lost=0.0, late=0.0),
            terminals=2,
            **settings,
        )
        for seed in range(7, 40):  # which node wins the first election changes with the code
            self.emitted: list[SimEvent] = []
            super().__init__(seed, setup, (self._record_event,))
            self.scheduler = FaultScheduler(self, faults)
            self.begin()
            self.run(2_000)
            if self.leader() == "a1":
                return
            self.close()
        raise AssertionError("a1 leads in no seed")

    def _record_event(self, observed: Observation) -> None:
        if isinstance(observed, SimEvent):
            self.emitted.append(observed)

    def advance(self, ms: float) -> None:
        """Advance virtual time by `ms`."""
        self.run(self.timeline.now + ms)

    def crash_nodes(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            self.nodes[node].crash()

    @property
    def configuration(self) -> Configuration:
        """The configuration stored in etcd."""
        assert self.etcd.configuration is not None
        return self.etcd.configuration

    def event_details(self, kind: EventKind, who: str = "") -> list[str]:
        """Return the details of the events of this kind, on host `who` or on all hosts."""
        return [each.detail for each in self.emitted if each.kind is kind and who in ("", each.who)]
