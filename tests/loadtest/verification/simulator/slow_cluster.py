"""A simulated cluster under load, whose disks and links tests can slow down."""

from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median

from msgspec.structs import replace

from coordinator.monitor.settings import Mode
from deploy.clusters.interface import SITE, Delay
from deploy.operations.alarms import alarms
from deploy.topology import find
from loadtest.client.history import ResultRecord
from loadtest.verification.simulator.faults.injector import FaultInjector
from loadtest.verification.simulator.plan import At, Fault, FaultKind, Target
from node.storage.faults import DiskFault
from tests.loadtest.verification.simulator.cluster import SimulatedCluster

ONE_SITE, TWO_SITES, TWO_PER_SITE = "one-site-3node", "renewed-3node", "two per site"


class Scenario:
    """A simulated cluster under load, with the latency of its steady state."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.world = cluster.world
        cluster.sleep(1)
        self.steady_ms = self.p50_ms(3)
        self.first = self.leader.node
        self.followers = [name for name in self.world.setup.sites["a"] if name != self.first]
        self._terms_before = len(self.events("serving"))

    @property
    def leader(self):
        return self.cluster.leader_status()

    @property
    def leader_changes(self) -> int:
        return len(self.events("serving")) - self._terms_before

    def events(self, kind: str) -> list[str]:
        """Return the details of all nodes' log events of this kind."""
        logs = (node.log for node in self.world.nodes.values())
        return [event.detail for log in logs for _, event in log if event.kind == kind]

    def slow_causes(self) -> dict[str, str]:
        """Return the cause that each slow node reports, by node name."""
        statuses = self.cluster.statuses().items()
        return {name: each.slow_cause for name, each in statuses if each and each.slow_cause}

    def p50_ms(self, seconds: float) -> float:
        """Run for `seconds`, and return the median latency of the responses in that time."""
        start = len(self.world.lines)
        self.cluster.sleep(seconds)
        results = [each for each in self.world.lines[start:] if isinstance(each, ResultRecord)]
        return median(each.heard_ms - each.intended_ms for each in results)

    def delay_link(self, delay_ms: float) -> None:
        ends = SITE + "a", SITE + "b"
        self.cluster.set_network([Delay(*ends, delay_ms), Delay(*reversed(ends), delay_ms)])

    def standby_peers(self):
        return [peer for peer in self.leader.peers if peer.site == "b"]

    def slow_disk(self, node: str, delay_ms: int) -> None:
        self.cluster.set_disk(node, DiskFault(slow_sync_ms=delay_ms) if delay_ms else None)

    def slow_down(self, site: str, fsync_ms: int) -> None:
        for node in self.world.setup.sites[site]:
            self.slow_disk(node, fsync_ms)

    def slow_sites(self) -> list[str]:
        return [alarm.about for alarm in alarms(self.cluster.view()) if alarm.kind == "slow-site"]

    def inject(self, kind: FaultKind, names, magnitude: float):
        """Inject a fault on the named hosts, and return a function that reverts it."""
        fault = Fault(At(0), kind, Target.LEADER, magnitude=magnitude)
        return FaultInjector(self.world).inject(fault, tuple(names))

    def assert_masked_within(self, seconds: float) -> None:
        """Assert that after `seconds` the median latency is at most twice the steady value."""
        self.cluster.sleep(seconds)
        assert self.p50_ms(3) <= 2 * self.steady_ms

    def assert_serving_within(self, seconds: float, *, is_masked: bool) -> None:
        """Assert that latency recovers, or else that another node leads and serves payments.

        A slow node cannot be masked while it is the last follower, which is not evicted (S7).
        """
        if is_masked:
            self.assert_masked_within(seconds)
            return
        self.cluster.sleep(seconds)
        assert self.leader.node != self.first
        assert self.p50_ms(3) < 1_000


@contextmanager
def running(
    name: str = ONE_SITE,
    rate: float = 20,
    *,
    seed: int = 1,
    delay_ms: float = 0,
    copies_min: int = 2,
    mode: Mode = Mode.AUTOMATIC,
    **timings: int,
) -> Iterator[Scenario]:
    """Start a simulated cluster under load, and yield a `Scenario` for it."""
    topology = find(TWO_SITES if name == TWO_PER_SITE else name)
    if name == TWO_PER_SITE:
        sites = tuple(replace(site, nodes=site.nodes[:2]) for site in topology.sites)
        topology = replace(topology, sites=sites)
    topology = replace(
        topology,
        timings=replace(topology.timings, **timings),
        switching=replace(topology.switching, mode=mode),
        copies_min=copies_min,
    )
    with SimulatedCluster(topology, seed, terminals=max(20, int(rate)), rate=rate) as cluster:
        cluster.start()
        if delay_ms:
            ends = SITE + "a", SITE + "b"
            cluster.set_network([Delay(*ends, delay_ms), Delay(*reversed(ends), delay_ms)])
        yield Scenario(cluster)
