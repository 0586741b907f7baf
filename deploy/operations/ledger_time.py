"""Compares the ledger's time with the wall clocks, and says what a correction would do. No I/O."""

from collections.abc import Iterator
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus
from node.ledger.commands import CORRECTION_FORMAT
from node.ledger.services import AUTHORISATION_LIFE_MS
from node.timestamps import MAX_CLOCK_AHEAD_MS

_UNITS_MS: Final = {"days": 86_400_000, "h": 3_600_000, "min": 60_000}


def differs(skew_ms: int) -> bool:
    """Whether two times are further apart than the ledger follows by itself."""
    return abs(skew_ms) > MAX_CLOCK_AHEAD_MS


def describe_skew(skew_ms: int) -> str:
    """Word the ledger's time minus a clock. The name of that clock must follow."""
    direction = "ahead of" if skew_ms > 0 else "behind"
    return f"the ledger's time is {_format_span(abs(skew_ms))} {direction}"


def _format_span(span_ms: int) -> str:
    """Format a duration in the largest unit that it fills."""
    for unit, unit_ms in _UNITS_MS.items():
        if span_ms >= unit_ms:
            return f"{span_ms / unit_ms:.1f} {unit}"
    return f"{span_ms / 1000:.1f} s"


def clock_skews_ms(cluster: ClusterStatus) -> list[int]:
    """List the clocks of this machine and of the nodes that responded, relative to the former."""
    return [0, *(each.clock_skew_ms for each in cluster.statuses.values() if each)]


def most_clocks_differ(cluster: ClusterStatus, skew_ms: int) -> bool:
    """Whether most clocks contradict a time that is `skew_ms` ahead of this machine's."""
    clocks_ms = clock_skews_ms(cluster)
    return 2 * sum(differs(skew_ms - each) for each in clocks_ms) > len(clocks_ms)


def correction_refusal(cluster: ClusterStatus) -> str:
    """Explain why the ledger must not be set to this machine's time, or return ""."""
    leader = cluster.leader
    if leader is None:
        return "there is no leader"
    if leader.log_format < CORRECTION_FORMAT:
        return f"a correction needs log format {CORRECTION_FORMAT}: run `kessai upgrade finish`"
    if differs(leader.clock_skew_ms) or most_clocks_differ(cluster, 0):
        nodes = (each for each in cluster.statuses.values() if each)
        names = ", ".join(each.node for each in nodes if differs(each.clock_skew_ms))
        return f"this machine's clock differs from that of {names}: synchronise the clocks first"
    return ""


def lasting_effects(skew_ms: int) -> Iterator[str]:
    """Yield what remains after the correction of a ledger that is `skew_ms` ahead."""
    yield "earlier payments keep their timestamps and their results"
    if skew_ms > 0:
        yield f"authorisations with a wrong timestamp expire up to {_format_span(skew_ms)} late"
    elif -skew_ms >= AUTHORISATION_LIFE_MS:
        yield "EVERY OPEN AUTHORISATION EXPIRES: have them captured first"
    else:
        yield f"open authorisations expire {_format_span(-skew_ms)} sooner than they would now"
