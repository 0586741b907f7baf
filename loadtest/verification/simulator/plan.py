"""The description of a simulation run: cluster, latencies and fault schedule.

Faults name their targets by role, such as the leader. Roles are resolved at injection time.

Some seeds also corrupt a disk, change `copies_min`, or make every clock jump. A simulated operator
replaces disks and corrects the ledger's time.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from coordinator.monitor.settings import Switching
from loadtest.verification.simulator.events import ProtocolPoint
from loadtest.verification.simulator.network import LinkProfile
from node.ledger.horizon import Calendar
from node.settings import Acquirer, Limits, Timings

SLOW_TIMINGS: Final = Timings(suspicion_ms=500, eviction_ms=1_500, lease_ms=3_000)
SMALL_BATCHES: Final = Limits(batch_commands=64)
CLUSTER: Final = "sim"
ETCD: Final = "etcd"

UNIX_AT_ZERO_MS: Final = 1_900_000_000_000
BUSINESS_DATE: Final = 20300317
"""The Unix time and the date on every wall clock at the start of a run."""


@dataclass(frozen=True, slots=True)
class DiskProfile:
    """The latency distribution of a simulated disk.

    With probability `stall`, a sync takes up to `stall_ms`. Installing a snapshot takes up to
    `install_ms` longer.
    """

    min_ms: float = 0.5
    max_ms: float = 4.0
    stall: float = 0.005
    stall_ms: float = 150.0
    install_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class EtcdProfile:
    """The latencies and failure probabilities of the simulated etcd.

    `answer_lost` is the probability of losing a response, and `late` that of applying a write up to
    `late_ms` later without responding. Leases expire up to `slack_ms` late; watches lag by up to
    `watch_ms`.
    """

    min_ms: float = 0.5
    max_ms: float = 6.0
    answer_lost: float = 0.01
    late: float = 0.01
    late_ms: float = 3_000.0
    slack_ms: float = 800.0
    watch_ms: float = 40.0


@dataclass(frozen=True, slots=True)
class AcquirerProfile:
    """A simulated acquirer's latency, and the probability of each fault per message.

    A late message is held for up to `late_ms` more. `late_payments` applies to authorisations and
    sales only, so that their reversals overtake them. `defers` and `rejects` apply to the other
    messages, and a `cutover` above 0 to all. None of these affects sign-ons and echoes.
    `skipped_echoes` applies to echoes, and `keep_alives` and `sign_offs` follow any request.
    """

    min_ms: float = 5.0
    max_ms: float = 100.0
    late_ms: float = 2_000.0
    late: float = 0.0
    late_payments: float = 0.0
    request_loss: float = 0.0
    response_loss: float = 0.0
    repeat: float = 0.0
    errors: float = 0.0
    invalid: float = 0.0
    cutover: float = 0.0
    defers: float = 0.0
    rejects: float = 0.0
    skipped_echoes: float = 0.0
    keep_alives: float = 0.0
    sign_offs: float = 0.0

    def without_faults(self) -> AcquirerProfile:
        """Return a profile with the same latency and no faults."""
        return AcquirerProfile(self.min_ms, self.max_ms, self.late_ms)


@dataclass(frozen=True, slots=True)
class AcquirerSetup:
    """An acquirer's behaviour. It keeps exactly the promises in the nodes' `settings`."""

    settings: Acquirer
    profile: AcquirerProfile = field(default_factory=AcquirerProfile)
    decline_rate: float = 0.0


@dataclass(frozen=True, slots=True)
class Retention:
    """The ledger keeps `days` business dates, each of which lasts `day_ms`.

    `date_errors` has the days by which the first terminals' dates are wrong. `fault_share` is the
    probability of each of the archiver's faults, wherever it can happen.
    """

    days: int
    day_ms: int
    date_errors: tuple[int, ...] = ()
    fault_share: float = 0.0

    @property
    def calendar(self) -> Calendar:
        """The compressed calendar."""
        return Calendar(BUSINESS_DATE, UNIX_AT_ZERO_MS, self.day_ms)


@dataclass(frozen=True, slots=True)
class Setup:
    """A simulation run's cluster layout, load and phase durations.

    `sites` maps sites to node names; the first site starts active. `witness` is the third failure
    domain (X5), with a coordinator but no node. Faults are injected for `safety_ms`. Then
    `lasting_rounds` times only a sufficient set of processes is healed (L1), and finally all.
    Each recovery step must finish within `liveness_ms`.
    """

    sites: Mapping[str, tuple[str, ...]]
    copies_min: int
    timings: Timings = SLOW_TIMINGS
    limits: Limits = SMALL_BATCHES
    witness: str = "w"
    switching: Switching = field(default_factory=Switching)
    profile: LinkProfile = field(default_factory=LinkProfile)
    disk: DiskProfile = field(default_factory=DiskProfile)
    etcd: EtcdProfile = field(default_factory=EtcdProfile)
    terminals: int = 6
    rate: float = 12.0  # payments per second across all terminals
    queue: int = 4  # max queued arrivals per terminal; the rest are dropped
    safety_ms: float = 20_000.0
    liveness_ms: float = 15_000.0
    acquirers: tuple[AcquirerSetup, ...] = ()
    lasting_rounds: int = 0
    retention: Retention | None = None

    @property
    def nodes(self) -> dict[str, str]:
        """Every node and its site."""
        return {node: site for site, nodes in self.sites.items() for node in nodes}

    @property
    def places(self) -> tuple[str, ...]:
        """Return the names of the sites and the witness location; empty with only one site.

        Each of them runs a coordinator.
        """
        return (*self.sites, self.witness) if len(self.sites) > 1 else ()


class FaultKind(StrEnum):
    """The kinds of fault that the simulator injects. Values complete "<target> ..."."""

    # processes
    CRASH = "is killed"  # like power loss: all targeted processes at once
    STOP = "is stopped gracefully"
    PAUSE = "is paused"
    BUSY = "is starved of CPU"  # Target.EVERYTHING includes coordinators
    # disks
    LOSE_DISK = "is killed, and its disk is lost"
    LIE = "is killed, and its disk loses synced writes"
    DISK_ERROR = "cannot write to its disk"
    DISK_FULL = "has a full disk"
    DISK_SLOW = "has a slow disk"
    DISK_HANGS = "has a disk that hangs"
    UNREADABLE = "cannot read its log"
    CORRUPT_LOG = "has a flipped bit in its log"
    CORRUPT_LEDGER = "has a damaged page in its ledger"
    # links
    DEAF = "cannot receive from its peers"
    DUMB = "cannot send to its peers"
    CUT_OFF = "is cut off from its peers"
    CUT_ONE = "cannot send to one peer"
    CUT_ETCD = "is cut off from etcd"
    DEAF_TO_ETCD = "cannot receive from etcd"
    CUT_TERMINALS = "is cut off from the terminals"
    ISOLATE = "is isolated"
    LOSSY = "has message loss"
    LAGGING = "has added latency"
    REPEATING = "has message duplication"
    # etcd
    ETCD_AWAY = "is unavailable"
    UNHEARD = "applies requests without responding"
    COMPACT = "compacts its history"
    LEASE_ENDS = "loses its lease"
    # clocks
    CLOCK_JUMP = "has a wall clock jump"
    CLOCK_DRIFT = "restarts with clock drift"
    # operator actions
    HANDOVER = "is asked to hand over"
    SWITCH = "is to become the active site"
    PROMOTE = "is promoted with loss"
    WINDOW = "enters a service window"
    SET_COPIES_MIN = "is asked to replace copies_min"
    CORRECT_TIME = "has the ledger's time corrected"
    SWITCH_OFF = "is switched off with requests in flight"
    # acquirers
    ACQUIRER_DOWN = "is down"
    ACQUIRER_RESETS = "drops its connections"
    ACQUIRER_SLOW = "is slow"
    ACQUIRER_SILENT = "processes requests without responding"
    ACQUIRER_LOSES = "loses requests"
    ACQUIRER_DELAYS = "holds payments back"
    ACQUIRER_ERRORS = "returns error codes"
    ACQUIRER_GARBLES = "sends invalid messages"
    ACQUIRER_CUTOVER = "has its daily cutover"
    ACQUIRER_DEFERS = "defers advices and reversals"
    ACQUIRER_REJECTS = "rejects advices and reversals"
    CUT_ACQUIRERS = "is cut off from the acquirers"
    REFUSED_BY_ACQUIRERS = "has its connections refused by the acquirers"


class Target(StrEnum):
    """The role of the hosts that a fault affects. `Fault.pick` chooses among several."""

    LEADER = "the leader"
    CUED = "the triggering node"
    FOLLOWER = "a follower"  # in the active site; neither LEADER nor CUED
    STANDBY = "a standby node"
    ACTIVE_SITE = "the active site"
    STANDBY_SITE = "the standby site"
    EVERYTHING = "everything"
    ETCD = "etcd"
    COORDINATOR = "a coordinator"
    TERMINAL = "a terminal"
    ACQUIRER = "an acquirer"


@dataclass(frozen=True, slots=True)
class At:
    """Schedules a fault at a fixed virtual time, in milliseconds."""

    ms: float


@dataclass(frozen=True, slots=True)
class Trigger:
    """Schedules a fault `after_ms` after a protocol point is reached for the `nth` time.

    Counting starts at `since_ms`. With no delay, the step's messages are sent but its writes are
    not yet durable.
    """

    point: ProtocolPoint
    nth: int = 1
    after_ms: float = 0.0
    since_ms: float = 0.0


When = At | Trigger


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault: its schedule, kind, target and duration.

    `pick` chooses among matching hosts in name order. `magnitude` is in milliseconds for slow
    disks, links and acquirers, clock jumps and CPU stalls. It is a fraction for loss, duplication,
    clock drift and the other faults of acquirers. For a flipped bit in the log, it is the number of
    newer entries. For a change of `copies_min`, it is the new value.
    For a correction of the time, it is the error of the operator's clock.
    """

    when: When
    what: FaultKind
    target: Target
    for_ms: float = 0.0
    pick: int = 0
    magnitude: float = 0.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that determines one simulation run: seed, cluster setup and faults."""

    seed: int
    profile: str
    setup: Setup
    faults: tuple[Fault, ...]


def describe_plan(plan: Plan) -> list[str]:
    """Describe the cluster, then each fault on its own line."""
    setup = plan.setup
    sites = " + ".join(" ".join(nodes) for nodes in setup.sites.values())
    return [
        f"seed {plan.seed}, profile {plan.profile}: {sites}; copies_min {setup.copies_min}; "
        f"coordinators {setup.switching.mode}; {setup.terminals} terminals, {setup.rate:g} "
        f"payments/s; {setup.safety_ms / 1000:g} s of faults",
        f"{setup.timings} {setup.limits}",
        *map(_describe_acquirer, setup.acquirers),
        *([str(setup.retention)] if setup.retention else []),
        *map(_describe, in_order(plan.faults)),
    ]


def _describe_acquirer(acquirer: AcquirerSetup) -> str:
    """Describe an acquirer in one line."""
    settings = acquirer.settings
    names = ("repeats", "remembers_reversals", "timeout_ms", "reverse_again_ms", "max_in_flight")
    values = ", ".join(f"{name}={getattr(settings, name)}" for name in names)
    takes = " ".join((*settings.services, *settings.brands))
    return f"acquirer {settings.name} ({takes}): {values}; {acquirer.profile}"


def _describe(fault: Fault) -> str:
    """Describe a fault in one line."""
    when = fault.when
    if isinstance(when, At):
        words = f"at {when.ms / 1000:.3f} s"
    else:
        after = f"{when.after_ms:g} ms after" if when.after_ms else "when"
        nth = f", occurrence {when.nth}" if when.nth > 1 else ""
        words = f"{after} {when.point}{nth} (from {when.since_ms / 1000:.3f} s)"
    which = f" (no. {fault.pick})" if fault.pick else ""
    magnitude = f" by {fault.magnitude:g}" if fault.magnitude else ""
    lasting = f", for {fault.for_ms:.0f} ms" if fault.for_ms else ""
    return f"{words}: {fault.target}{which} {fault.what}{magnitude}{lasting}"


def in_order(faults: Iterable[Fault]) -> list[Fault]:
    """Sort faults by their earliest possible time."""
    return sorted(faults, key=lambda fault: earliest(fault.when))


def earliest(when: When) -> float:
    """Return a fault's fixed start time in ms, or the time from which its trigger is armed."""
    return when.ms if isinstance(when, At) else when.since_ms
