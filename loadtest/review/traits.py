"""The traits of a topology on which a scenario's result can depend.

Each scenario names one of the functions below as its `depends_on`. Two topologies can share a run
if that function gives the same value for both (`borrowing.py`).
"""

from collections.abc import Hashable
from typing import NamedTuple


class Traits(NamedTuple):
    """What sets a topology apart, in the order of its usual effect on a failover.

    `servers` and `switches` are those of the active site. `has_spare`: that site goes on without
    one of its servers. `takes_over`: the standby replaces a lost site without an operator.
    `waits_for_switch`: if its only switch is faulty, operators do not fail over.
    """

    servers: int
    has_spare: bool
    is_synchronous: bool
    switches: int
    takes_over: bool
    waits_for_switch: bool


def size(traits: Traits) -> Hashable:
    """Latency and capacity depend on the replicas that every payment waits for."""
    return traits.servers, traits.is_synchronous


def quorum(traits: Traits) -> Hashable:
    """Three servers or more go on at once without one of them. A pair must first evict it."""
    return traits.has_spare, traits.servers > 2


def quorum_and_takeover(traits: Traits) -> Hashable:
    """A pair evicts a silent or slow leader so late that the standby may take over first."""
    is_quick = traits.has_spare and traits.servers > 2
    return quorum(traits), None if is_quick else traits.takes_over


def switches(traits: Traits) -> Hashable:
    """A second switch takes over the traffic, whatever else the site has."""
    return traits.switches


def packet_loss(traits: Traits) -> Hashable:
    """With one switch, every connection loses packets, so every trait can matter."""
    return traits.switches if traits.switches > 1 else traits


def replication(traits: Traits) -> Hashable:
    """Payments wait only for a synchronous standby."""
    return traits.is_synchronous


def takeover(traits: Traits) -> Hashable:
    """Only an automatic site failover escapes a site that is slow as a whole."""
    return traits.takes_over


def ending_only(traits: Traits) -> Hashable:
    """Nothing matters but who ends the outage, and whether by force, which is always compared."""
    return None
