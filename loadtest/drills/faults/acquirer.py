"""Faults that change how a test acquirer behaves. `kill`, `stop` and `pause` work on one too."""

from collections.abc import Callable, Sequence
from typing import Annotated, Final, Literal

import msgspec

from deploy.acquirer.settings import Behaviour, apply_changes, read_changes
from deploy.clusters.interface import Cluster
from deploy.clusters.roles import nodes_within
from deploy.topology import Topology
from deploy.topology.acquirers import Simulation
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
from loadtest.evidence.events import parse_process_log

_WAITED_MS: Final = 1_000
"""A message that is queued for this long, beyond the latency, was not accepted at once."""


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
        return _logged_behaviour(cluster, name).get("latency_ms") == latency_ms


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
        if _logged_behaviour(cluster, name).get(f"lost_{self.loses}") != self.share:
            return False
        links = (link for node in cluster.statuses().values() if node for link in node.acquirers)
        return any(link.repeats or link.timeouts for link in links if link.name == name)


class AcquirerCutover(Fault, frozen=True, tag="acquirer-cutover"):
    """Start a test acquirer's daily cutover: it books nothing, and answers with code 90."""

    target_kinds = (TargetKind.ACQUIRER,)
    words = ("acquirer {} in its daily cutover", "カード会社 {} 日次締め処理中")

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Start the targets' cutover."""
        for name in names:
            cluster.set_acquirer_behaviour(name, cutover=True)

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """End the targets' cutover."""
        for name in names:
            cluster.set_acquirer_behaviour(name, cutover=False)

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the cutover has begun, and an advice or reversal has had to wait for it."""
        if not _logged_behaviour(cluster, name).get("cutover"):
            return False
        links = (link for node in cluster.statuses().values() if node for link in node.acquirers)
        least_ms = 2 * _simulation(cluster, name).latency_ms + _WAITED_MS
        return any(link.oldest_queued_ms >= least_ms for link in links if link.name == name)


class CutAcquirerLine(Fault, frozen=True, tag="cut-acquirer-line"):
    """Cut the line from a node or a site to every test acquirer, or to the one named `acquirer`.

    Its connections are reset. With `silent`, they stay open and carry nothing.
    """

    silent: bool = False
    acquirer: str = ""

    target_kinds = (TargetKind.NODE, TargetKind.SITE)
    words = ("{} cut off from the acquirers", "{} カード会社回線断")

    def missing(self, topology: Topology) -> str:
        """Return an error message if the topology has no such test acquirer, or ""."""
        name = f" {self.acquirer}" if self.acquirer else ""
        return "" if self._acquirers(topology) else f"the cluster has no simulated acquirer{name}"

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Add the targets' nodes to those whose line is cut."""
        self._update(cluster, lambda cut: cut | nodes_within(names, cluster.topology))

    def heal(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Restore the lines of the targets' nodes."""
        self._update(cluster, lambda cut: cut - nodes_within(names, cluster.topology))

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether every node of the target reports these links as down."""
        statuses, cut = cluster.statuses(), self._acquirers(cluster.topology)
        nodes = filter(
            None, (statuses.get(node) for node in nodes_within([name], cluster.topology))
        )
        states = {link.state for node in nodes for link in node.acquirers if link.name in cut}
        return states == {"down"}

    def _acquirers(self, topology: Topology) -> list[str]:
        """Return the names of the test acquirers whose line is cut."""
        names = (each.name for each in topology.simulated_acquirers)
        return [name for name in names if self.acquirer in ("", name)]

    def _update(self, cluster: Cluster, change: Callable[[set[str]], set[str]]) -> None:
        """Change the set of nodes that each of these acquirers does not serve."""
        key = "silent_nodes" if self.silent else "refused_nodes"
        for name in self._acquirers(cluster.topology):
            now = apply_changes(Behaviour(), read_changes(cluster.acquirer_folder(name)))
            nodes = change(set(getattr(now, key).split()))
            cluster.set_acquirer_behaviour(name, **{key: " ".join(sorted(nodes))})


def _simulation(cluster: Cluster, name: str) -> Simulation:
    """Return the behaviour that the topology gives a test acquirer."""
    return next(each.simulation for each in cluster.topology.acquirers if each.name == name)


def _logged_behaviour(cluster: Cluster, name: str) -> dict[str, object]:
    """Return the behaviour that a test acquirer last logged, on the first message that it met."""
    for entry in reversed(list(parse_process_log(cluster.read_log(name)))):
        if entry.event == "behaviour" and "settings" in entry.facts:
            return msgspec.json.decode(str(entry.facts["settings"]), type=dict[str, object])
    return {}
