"""Planned operations under load. They are injected like faults but need no healing."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, Cluster
from deploy.topology import Topology
from loadtest.drills.faults import Fault
from loadtest.drills.targets import TargetKind
from loadtest.runs.watch import StepCheckFailed, StepCheckTimedOut
lazy from deploy.clusters.node_client import leader_of

_HANDOVER_S: Final = 10.0
_ATTEMPTS: Final = 3
_WITHIN_S: Final = 10.0 / _ATTEMPTS
_POLL_INTERVAL_S: Final = 0.25


class HandOver(Fault, frozen=True, tag="handover"):
    """Ask the leader (the target) to transfer leadership to a follower."""

    target_kinds = (TargetKind.NODE,)
    words = ("{} hands over", "{} からリーダー交代")
    lasts = False

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Ask the target node to hand over leadership, and wait for another node to lead."""
        for name in names:
            response = cluster.handover(name)
            if not response.started:
                raise ClusterError(f"{name} refused to hand over: {response.reason}")
            moved = partial(self.took_effect, cluster, name)
            if not cluster.wait(moved, _HANDOVER_S, _POLL_INTERVAL_S):
                raise StepCheckTimedOut(f"no node took over from {name} within {_HANDOVER_S:.0f} s")

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether a node other than the target is now the leader."""
        leader = leader_of(cluster.statuses())
        return leader is not None and leader.node != name


class Switch(Fault, frozen=True, tag="switch"):
    """Run a planned switchover to the target site."""

    target_kinds = (TargetKind.SITE,)
    words = ("switchover to {}", "{} へ切替")
    lasts = False

    def missing(self, topology: Topology) -> str:
        """Refuse the targets of the kind `SITE` that can never become the active site."""
        sites = [site.name for site in topology.sites]
        impossible = {"everything", "active-site", *topology.places()}.difference(sites)
        if self.target.removeprefix(SITE) in impossible:
            if len(sites) == 1:
                return "the cluster has no standby site"
            return f"cannot switch to {self.target!r}; expected standby-site, {', '.join(sites)}"
        return ""

    def inject(self, cluster: Cluster, names: Sequence[str]) -> None:
        """Switch over to the target site, and wait until it is active.

        Retries as an operator would: a switchover can time out or collide with another operation.
        """
        (to,) = (name.removeprefix(SITE) for name in names)
        reason = "no leader"
        refusals = 0
        switched = partial(self.took_effect, cluster, SITE + to)
        if switched():
            raise ClusterError(f"site {to} is already active, so there is nothing to switch")
        for _ in range(_ATTEMPTS):
            leader = leader_of(cluster.statuses())
            if leader is not None:
                response = cluster.switch_site(leader.node, to)
                reason = response.reason
                if not response.started:
                    refusals += 1
            if cluster.wait(switched, _WITHIN_S, _POLL_INTERVAL_S):
                return
        error = StepCheckFailed if refusals == _ATTEMPTS else StepCheckTimedOut
        raise error(f"{to} did not become active in {_ATTEMPTS} attempts: {reason}")

    def took_effect(self, cluster: Cluster, name: str) -> bool | None:
        """Whether the target site is active and has the leader."""
        leader = leader_of(cluster.statuses())
        return leader is not None and leader.active_site == name.removeprefix(SITE) == leader.site
