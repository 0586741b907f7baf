"""A majority quorum over three locations, such as 2+2+1. It is modelled only: Kessai cannot run it.

docs/decisions/0020-two-sites-or-a-majority.md compares it with the design.
"""

import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from coordinator.configuration import majority
from deploy.inputs.values import InputError, clean
from deploy.topology import Node, Site, Topology
from loadtest.availability.assumptions import Input
from loadtest.availability.rules import Rules, leader_index, with_roles
from loadtest.availability.state import Connectivity, State

DEFAULT_NAME: Final = "majority-2+2+1"
DEFAULT_COUNTS: Final = (2, 2, 1)
_LOCATIONS: Final = ("a", "b", "c")
_MAX_SERVERS: Final = 5


def parse_layout(name: str) -> Topology | None:
    """Parse a name such as `majority-2+2+1` as a majority-quorum topology; else None.

    Raises `InputError` for unsupported numbers.
    """
    match = re.fullmatch(r"(?:majority-)?([0-9]{1,9}(?:\+[0-9]{1,9})+)", clean(name))
    if not match:
        return None
    counts = [int(each) for each in match[1].split("+")]
    if len(counts) != len(_LOCATIONS) or not all(1 <= each <= _MAX_SERVERS for each in counts):
        raise InputError(
            f"{name}: a majority layout has three locations of 1 to {_MAX_SERVERS} servers, "
            f"such as {DEFAULT_NAME}; describe two sites in a topology file"
        )
    return layout(counts)


def name_of(topology: Topology) -> str:
    """Return a name made of the number of servers in each site, such as `majority-2+2+1`."""
    return "majority-" + "+".join(str(len(site.nodes)) for site in topology.sites)


def layout(counts: Sequence[int] = DEFAULT_COUNTS) -> Topology:
    """Build a majority-quorum topology of three sites sized by `counts`, without etcd."""
    sites = tuple(
        Site(place, tuple(Node(f"{place}{number + 1}", "", "", "") for number in range(count)))
        for place, count in zip(_LOCATIONS, counts, strict=True)
    )
    return Topology("majority", _LOCATIONS[0], majority(sum(counts)), sites)


def is_majority_layout(topology: Topology) -> bool:
    """Whether a topology is a modelled majority layout with three locations.

    Only `layout` makes these, because a topology file cannot have three sites.
    """
    return len(topology.sites) == len(_LOCATIONS)


class MajorityRules(Rules):
    """An ideal Raft or Paxos group with fixed membership.

    It serves whenever a running server reaches a majority. The leader is in the first location that
    can host it. `in_sync` marks the servers that have the latest payments.
    """

    forces_failover = False

    def adjust_failover_times(self, inputs: dict[str, Input]) -> None:
        """Set site failover times to an election's, and follower and standby ones to 0.

        `inputs` is changed in place, and its failover times are marked as assumed, not measured.
        Only an election or a path change pauses payments.
        """
        inputs["failover.site_s"] = inputs["failover.leader_s"]
        inputs["silent.site_s"] = inputs["silent.leader_s"]
        inputs["failover.follower_s"] = inputs["failover.standby_s"] = Input(0.0)
        for key, each in inputs.items():
            if key.startswith(("failover.", "silent.")) and key.endswith("_s"):
                inputs[key] = Input(each.value)

    def _recover(self, state: State, network: Connectivity) -> State:
        """Elect a leader in any location that reaches a majority, preferring the active one."""
        for site in (state.active, *_LOCATIONS):
            if elected := self._elect(state, network, site):
                return elected
        return replace(state, servers=tuple(replace(each, leader=False) for each in state.servers))

    def _switch(self, state: State, network: Connectivity, force: bool) -> State | None:
        """Return the state with the leader moved to the standby location, if possible."""
        return self._elect(state, network, self.standby(state))

    def _elect(self, state: State, network: Connectivity, site: str) -> State | None:
        """The state with a leader in `site`; None if no server there reaches a majority."""
        reached = network.visible(site)
        candidates = [index for index in reached if state.servers[index].site == site]
        if not candidates or len(reached) < majority(len(state.servers)):
            return None
        leader = max(candidates, key=lambda index: index == leader_index(state))
        return with_roles(state, leader, reached, serving=True)

    def _standby_outage(self, state: State, network: Connectivity) -> str:
        """Always return "" (no outage), because a majority-quorum cluster has no standby site."""
        return ""  # there is no standby to promote
