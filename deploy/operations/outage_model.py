"""What an account of outages consists of. `outages` derives it, and `outage_text` tells it."""

from dataclasses import dataclass
from typing import Final

ACTIONS: Final = {
    "kill-requested": "kill",
    "freeze-requested": "freeze",
    "stop-requested": "stop",
    "restart-requested": "restart",
}


@dataclass(frozen=True, slots=True)
class SiteLayout:
    """A site's processes, and the services that it lacks while it is active."""

    name: str
    nodes: tuple[str, ...]
    processes: tuple[str, ...]
    missing_services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RecordedFault:
    """Something that hit `processes`: "kill", "freeze", "stop", "restart", "halt" or a drill's.

    `site` is set if it hit every node of that site. `repaired_ms` is when it was undone.
    If it `is_shared`, `processes` names something on which all depend, such as a link.
    """

    at_ms: int
    action: str
    processes: tuple[str, ...]
    site: str = ""
    repaired_ms: int | None = None
    is_shared: bool = False


@dataclass(frozen=True, slots=True)
class ClusterOutage:
    """A time in which no leader served, whether planned or not.

    `began_ms` is None if no event dates the start. While the outage lasts, `ended_ms` is None, and
    `leader` and `site` are empty unless the leader stayed. `downtime_ms` is the time between the
    two, unless the terminals measured it.

    `faults` is empty if no cause was recorded. `symptom` is what the cluster noticed: a
    `FailoverCause`, the cause in a `failover` event, or `EVICTION`. `transfer` is set if the leader
    handed over: "requested", "slow", or "unexplained". `wait` names a deliberate delay of
    `wait_ms`: "cooldown", "grace", or "operator", which has no length.
    """

    began_ms: int | None
    ended_ms: int | None
    downtime_ms: float | None
    previous_leader: str
    leader: str
    previous_site: str
    site: str
    faults: tuple[RecordedFault, ...] = ()
    symptom: str = ""
    transfer: str = ""
    wait: str = ""
    wait_ms: int = 0
    missing_services: tuple[str, ...] = ()

    @property
    def at_ms(self) -> int:
        """The outage's start or, if that is unknown, its end."""
        return self.began_ms if self.began_ms is not None else self.ended_ms or 0


@dataclass(frozen=True, slots=True)
class RecordedRepair:
    """The end of a fault that caused an outage. `action` is that of the fault.

    `site` is set if `processes` are that whole site. A repair `is_demo_ending` if the live demo
    made it, because the user had not.
    """

    at_ms: int
    action: str
    processes: tuple[str, ...]
    site: str = ""
    is_demo_ending: bool = False


@dataclass(frozen=True, slots=True)
class StatePeriod:
    """The time for which a node led, or a replication mode held."""

    from_ms: int
    until_ms: int
    name: str


@dataclass(frozen=True, slots=True)
class OutageAccount:
    """What happened in a range of time.

    `one_site_ms` is the time in which payments were stored in only one of two sites. The account
    is not `is_complete` if the cluster had already dropped the range's first events.
    `zero_unix_ms` is the Unix time from which the other times count, unless they are Unix times.
    """

    outages: tuple[ClusterOutage, ...] = ()
    leaders: tuple[StatePeriod, ...] = ()
    modes: tuple[StatePeriod, ...] = ()
    one_site_ms: int = 0
    is_complete: bool = True
    repairs: tuple[RecordedRepair, ...] = ()
    zero_unix_ms: int | None = None
