"""The drill steps about who leads, and who must not."""

from typing import Final

from deploy.clusters.interface import SITE
from loadtest.drills.steps.base import Step, StepContext
from loadtest.runs.watch import (
    DrillFailed,
    StepCheckFailed,
)

ETCD_LEADER_NOTE: Final = "etcd's leader"
"""The note whose detail is the name of the member that leads etcd."""


class ExpectSameLeader(Step, frozen=True, tag="expect-same-leader"):
    """Wait for a leader, and require that no other is elected for `for_s` seconds."""

    for_s: float
    within_s: float = 30.0

    def __call__(self, context: StepContext) -> None:
        """Compare the leader's epoch before and after the wait."""
        before = context.observer.await_leader(self.within_s, lambda leader: "")
        context.load.hold(self.for_s)
        after = context.observer.await_leader(self.within_s, lambda leader: "")
        if after.epoch != before.epoch:
            raise StepCheckFailed(
                f"the leader changed from {before.node} (epoch {before.epoch}) "
                f"to {after.node} (epoch {after.epoch})"
            )
        context.log.note("the leader stayed", f"{after.node}, epoch {after.epoch}")


class ExpectSwitchoverRefused(Step, frozen=True, tag="refused"):
    """Request a switchover to the standby site, and require a refusal containing the given text."""

    contains: str

    def __call__(self, context: StepContext) -> None:
        """Request a switchover to the standby site, and require a refusal for the given reason."""
        leader, site = context.nemesis.find(["leader", "standby-site"])
        to = site.removeprefix(SITE)
        response = context.cluster.switch_site(leader, to)
        if response.started:
            raise StepCheckFailed(f"{leader} started a switchover to {to} instead of refusing it")
        if self.contains not in response.reason:
            raise StepCheckFailed(
                f"a switchover to {to} was refused, but for another reason: {response.reason!r} "
                f"does not contain {self.contains!r}"
            )
        context.log.note(f"a switchover to {to} is refused", response.reason)


class ExpectNoCommits(Step, frozen=True, tag="frozen"):
    """Require that no node of the isolated site `place` commits anything for `for_s`.

    `place`: "initial-active-site", "initial-standby-site" or a name. The drill is inconclusive if a
    node does not report its commit index in `within_s`.
    """

    place: str
    for_s: float = 2.0
    within_s: float = 5.0

    def __call__(self, context: StepContext) -> None:
        """Check that no node of the site advances its commit index for `for_s`."""
        site = context.resolve_site(self.place)
        nodes = [node.name for node in context.cluster.topology.site(site).nodes]
        at_start = context.observer.committed(nodes, self.within_s)
        context.cluster.sleep(self.for_s)
        at_end = context.observer.committed(nodes, self.within_s)
        for node, index in at_end.items():
            before = at_start.get(node, index)
            if index > before:
                raise StepCheckFailed(
                    f"{node} was cut off, and its commit index went from {before} to {index}"
                )
        silent = [node for node in nodes if node not in at_start or node not in at_end]
        if silent:
            raise DrillFailed(
                f"{', '.join(silent)} did not respond: cannot tell whether {site} commits"
            )
        seen = ", ".join(f"{node} at {at_start[node]}" for node in nodes)
        context.log.note(f"site {site} commits nothing", seen)


class NoteEtcdLeader(Step, frozen=True, tag="note-etcd-leader"):
    """Log which member leads etcd. A failover takes longer if a fault hits that member too."""

    def __call__(self, context: StepContext) -> None:
        """Log the member's name, if one reports that it leads."""
        if name := context.cluster.etcd_leader():
            context.log.note(ETCD_LEADER_NOTE, name)
