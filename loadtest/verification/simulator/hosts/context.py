"""The environment shared by all simulated hosts."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from loadtest.verification.simulator.events import EventKind, Listener, SimEvent
from loadtest.verification.simulator.hosts.disk import SimDisk
from loadtest.verification.simulator.hosts.etcd_client import SimEtcdClient
from loadtest.verification.simulator.hosts.etcd_server import SimEtcd
from loadtest.verification.simulator.invariants import InvariantChecker, Violation
from loadtest.verification.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.verification.simulator.network import Network
from loadtest.verification.simulator.plan import (
    BUSINESS_DATE,
    CLUSTER,
    ETCD,
    UNIX_AT_ZERO_MS,
    Setup,
)
from node.settings import Peer, Settings


@dataclass(slots=True)
class SimContext:
    """The clock, randomness, network, disks and etcd shared by the hosts of one simulation.

    `listeners` get every replica step and event, and `event_listeners` only the events.
    `violation` is the first invariant violation.
    """

    setup: Setup
    rngs: SeededRandom
    listeners: Sequence[Listener]
    event_listeners: list[Callable[[SimEvent], None]] = field(default_factory=list)
    timeline: Timeline = field(default_factory=Timeline)
    invariants: InvariantChecker = field(default_factory=InvariantChecker)
    disks: dict[str, list[SimDisk]] = field(default_factory=dict)  # by node, the current one last
    starved: Counter[str] = field(default_factory=Counter)  # CPU faults in progress, by host
    violation: Violation | None = None
    promoted_ms: float = -1.0  # when a site was last promoted with loss
    archived_keys: set[str] = field(default_factory=set)  # deleted, or refused by rule A2
    network: Network = field(init=False)
    etcd: SimEtcd = field(init=False)

    def __post_init__(self) -> None:
        """Create the simulated network and attach the simulated etcd server to it."""
        setup = self.setup
        self.network = Network(self.timeline, self.rngs, self.emit, setup.profile)
        self.etcd = SimEtcd(self.timeline, self.rngs, self.emit, setup.etcd)
        self.network.attach(self.etcd)

    def emit(self, kind: EventKind, who: str, detail: str = "") -> None:
        """Add an event to the trace and send it to all listeners."""
        self.timeline.note(kind, who, detail)
        if kind is EventKind.PROMOTED:
            self.promoted_ms = self.timeline.now
        observed = SimEvent(self.timeline.now, kind, who, detail)
        for listener in (*self.event_listeners, *self.listeners):
            listener(observed)

    def report_violation(self, invariant: str, words: str) -> None:
        """Record the first invariant violation and halt the run."""
        if self.violation is None:
            self.violation = Violation(invariant, words)
            self.timeline.halt()

    def wall_ms(self, error_ms: float = 0.0) -> int:
        """Return the Unix time on a wall clock that is off by `error_ms`."""
        return UNIX_AT_ZERO_MS + int(self.timeline.now + error_ms)

    def business_date(self, error_days: int = 0) -> int:
        """Return the date on a clock that is off by `error_days`. Only retention changes it."""
        retention = self.setup.retention
        if retention is None:
            return BUSINESS_DATE
        return retention.calendar.date_at(self.wall_ms(error_days * retention.day_ms))

    def etcd_client(self, host: str, loop: VirtualLoop) -> SimEtcdClient:
        """Create an etcd client for the process of `host` that runs on `loop`."""
        deadline_ms = self.setup.timings.etcd_deadline_ms
        return SimEtcdClient(self.etcd, self.network, host, loop, deadline_ms)

    def settings(self, node: str) -> Settings:
        """Build the settings of a simulated node, using host names as addresses."""
        setup = self.setup
        return Settings(
            cluster=CLUSTER,
            node=node,
            site=setup.nodes[node],
            folder="",
            terminals=node,
            peers=f"{node}:peers",
            replication="",
            metrics="",
            etcd=(ETCD,),
            others=tuple(
                Peer(other, site, "", other) for other, site in setup.nodes.items() if other != node
            ),
            timings=setup.timings,
            limits=setup.limits,
            acquirers=tuple(each.settings for each in setup.acquirers),
            without_acquirer=("J_DEBIT",),  # so that runs meet both kinds of unrouted payment
        )
