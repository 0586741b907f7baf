"""Faults that change how a test acquirer behaves. `kill`, `stop` and `pause` work on one too."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from deploy.clusters.interface import Cluster
from deploy.topology.acquirers import Simulation
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind


class SlowAcquirer(Fault, frozen=True, tag="slow-acquirer"):
    """Make a test acquirer respond `delay_ms` later than usual. It books each request at once."""

    delay_ms: Annotated[int, msgspec.Meta(gt=0, le=600_000)]

    target_kinds = (TargetKind.ACQUIRER,)
    words = ("acquirer {} slow", "カード会社 {} 応答遅延")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Add `delay_ms` to each target's latency."""
        for name in names:
            latency_ms = _simulation(cluster, name).latency_ms + self.delay_ms
            cluster.set_acquirer_behaviour(name, latency_ms=latency_ms)

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Restore the latency that the topology gives each target."""
        for name in names:
            cluster.set_acquirer_behaviour(name, latency_ms=_simulation(cluster, name).latency_ms)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the target has handled a message with the longer latency."""
        latency_ms = _simulation(cluster, name).latency_ms + self.delay_ms
        return _logged_behaviour(cluster, name).get("latency_ms") == str(float(latency_ms))


class SilentAcquirer(Fault, frozen=True, tag="silent-acquirer"):
    """Make a test acquirer ignore payments, advices and reversals, with its connections open.

    It still answers sign-on and echo, unless `echoes` is false.
    """

    echoes: bool = True

    target_kinds = (TargetKind.ACQUIRER,)
    words = ("acquirer {} silent", "カード会社 {} 無応答")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Make the targets ignore requests."""
        for name in names:
            cluster.set_acquirer_behaviour(name, silence="payments" if self.echoes else "all")

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Make the targets respond again."""
        for name in names:
            cluster.set_acquirer_behaviour(name, silence="none")

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the target has handled a message while silent."""
        return _logged_behaviour(cluster, name).get("silence") in ("payments", "all")


class LossyAcquirer(Fault, frozen=True, tag="lossy-acquirer"):
    """Lose a `share` (0 to 1) of a test acquirer's responses, after it has booked the requests.

    With `loses = "requests"`, the requests are lost before it books them.
    """

    share: Annotated[float, msgspec.Meta(gt=0, le=1)]
    loses: Literal["responses", "requests"] = "responses"

    target_kinds = (TargetKind.ACQUIRER,)
    words = ("acquirer {} loses messages", "カード会社 {} 電文損失")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Make the targets lose messages."""
        for name in names:
            cluster.set_acquirer_behaviour(name, **{f"lost_{self.loses}": self.share})

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Stop losing messages."""
        for name in names:
            cluster.set_acquirer_behaviour(name, **{f"lost_{self.loses}": 0.0})

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the target loses messages, and a node has repeated or given up a payment."""
        if _logged_behaviour(cluster, name).get(f"lost_{self.loses}") != str(float(self.share)):
            return False
        links = (link for node in cluster.statuses().values() if node for link in node.acquirers)
        return any(link.repeats or link.timeouts for link in links if link.name == name)


def _simulation(cluster: Cluster, name: str) -> Simulation:
    """Return the behaviour that the topology gives a test acquirer."""
    return next(each.simulation for each in cluster.topology.acquirers if each.name == name)


def _logged_behaviour(cluster: Cluster, name: str) -> dict[str, str]:
    """Return the behaviour that a test acquirer last logged, on the first message that it met."""
    logged = re.findall(r"Behaviour\((.*?)\)", cluster.read_log(name).decode(errors="replace"))
    return dict(re.findall(r"(\w+)='?([^,']+)", logged[-1])) if logged else {}
