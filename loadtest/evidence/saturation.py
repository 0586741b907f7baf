"""What a leader served while it was kept busy, and what stopped it from serving more."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.evidence.usage import Limit

USED_SHARE: Final = 0.9
"""A leader that used this much of its CPU time was limited by it. The limiter is not exact."""


class Bottleneck(enum.StrEnum):
    """What limited the rate of a busy leader, if its CPU time did not."""

    GENERATOR = "generator"
    MACHINE = "machine"
    TERMINALS = "terminals"
    DISK = "disk"
    REPLICATION = "replication"
    DATABASE = "database"
    ACQUIRER = "acquirer"
    REFUSALS = "refusals"
    UNKNOWN = "unknown"

    @property
    def limit(self) -> Limit | None:
        """The same cause, if it is the test's and not the cluster's."""
        return next((each for each in Limit if each.value == self.value), None)

    @property
    def label(self) -> BilingualText:
        """The noun that completes "limited by"."""
        return _LABELS[self]


_LABELS: Final[Mapping[Bottleneck, BilingualText]] = {
    Bottleneck.GENERATOR: BilingualText("the load generator", "負荷生成側"),
    Bottleneck.MACHINE: BilingualText("this machine's CPU time", "このマシンの CPU 時間"),
    Bottleneck.TERMINALS: BilingualText("the number of terminals", "端末数"),
    Bottleneck.DISK: BilingualText("the leader's disk", "リーダーのディスク"),
    Bottleneck.REPLICATION: BilingualText(
        "replication, through a link or a replica's disk", "複製（回線またはレプリカのディスク）"
    ),
    Bottleneck.DATABASE: BilingualText("PostgreSQL", "PostgreSQL"),
    Bottleneck.ACQUIRER: BilingualText("the acquirers", "アクワイアラ"),
    Bottleneck.REFUSALS: BilingualText("refused requests", "要求の拒否"),
    Bottleneck.UNKNOWN: BilingualText("something that was not measured", "測定対象外の要因"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Saturation:
    """The result of keeping `in_flight` terminals busy from `began_ms`, measured from `from_ms`.

    `rates` has the requests/s of each window. Every node had `node_cpu` cores, of which the leader
    used `leader_cores`, and `idle_cores` just before, without any load. `memory_mib` is the largest
    peak of a node. Those four are None if the nodes did not run on this machine. A lower bound has
    a `bottleneck`. The step sets it if many requests failed, and the verdict does otherwise.
    """

    began_ms: float
    from_ms: float
    to_ms: float
    in_flight: int
    rates: tuple[float, ...]
    node_cpu: float | None = None
    leader_cores: float | None = None
    idle_cores: float | None = None
    memory_mib: float | None = None
    bottleneck: Bottleneck | None = None

    @property
    def rate(self) -> float:
        """The median of the windows, in requests/s."""
        return median(self.rates)

    @property
    def is_conclusive(self) -> bool:
        """Whether the leader used its share to serve. Otherwise `rate` is only a lower bound."""
        if self.bottleneck or self.node_cpu is None or self.leader_cores is None:
            return False
        return self.leader_cores >= USED_SHARE * self.node_cpu


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldPeak:
    """When the planned peak was offered. The verdict adds what was served, and how quickly.

    `elapsed_percent` is below 100 if the load fell behind, and so was ended early.
    `latency_cores` is the size of the nodes at which the user's limits on latency were checked.
    """

    from_ms: float
    to_ms: float
    elapsed_percent: float = 100.0
    served_per_s: float | None = None
    p99_ms: float | None = None
    latency_cores: float | None = None
