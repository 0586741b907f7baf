"""Planned leadership transfer: a handover within the site (H1) or a site switchover (H2).

The leader stops proposing, waits until everything is committed and acknowledged by the target, and
asks it to campaign. For a switchover, one etcd transaction activates the site and deletes the
leader key. On timeout, the leader resumes. A slow leader does not wait before it asks (H3, H4).

The leader rejects a switchover, with the reason, in any of these cases:

- The site is unknown or already active.
- The site cannot take over (E5), or none of its members has caught up.
- The leader is not serving yet.
- A membership change or another transfer is in progress.
"""

from collections.abc import Iterable, Set

import msgspec

from coordinator.configuration import Configuration, switch_refusal
from coordinator.election.messages import ChangeConfiguration
from node.replication.messages import Handover
from node.replication.progress import Progress
from node.replication.state import State


class Transfer(msgspec.Struct):
    """A leadership transfer in progress to `target`.

    `site` is the site to activate, or "" for a handover. `number` identifies the etcd transaction.
    `slow_reason` is set if the leader or its site is slow. Times are milliseconds.
    """

    state: State
    number: int
    epoch: int
    revision: int
    configuration: Configuration
    target: Progress
    site: str
    started_at: float
    requested_at: float | None = None
    repeated_at: float = 0.0
    slow_reason: str = ""

    @property
    def kind(self) -> str:
        """Return "switch" if leadership is moving to another site, or "handover" within a site."""
        return "switch" if self.site else "handover"

    @property
    def phase(self) -> str:
        """The phase of a switchover, for status output."""
        return "draining" if self.requested_at is None else "asking etcd"

    def advance(self, now: float) -> None:
        """Tell the next leader to take over once the whole log is committed and on that node.

        A slow leader asks at once, because draining may need its own disk or link. The target
        obtains any committed entry that it lacks as in every takeover (T5). The request is repeated
        like a heartbeat, because a lossy link is one of the reasons to hand over.
        """
        if self.requested_at is not None:
            if now - self.repeated_at >= self.state.timings.heartbeat_ms:
                self._request(now)
            return
        is_drained = self.state.commit == self.state.log.last_index == self.target.match
        if not (is_drained or self.slow_reason):
            return
        self.requested_at = now
        # Safe before the transaction, because the target also waits for the change in etcd.
        self._request(now)
        description = f"transferring leadership to {self.target.node}"
        if self.slow_reason:
            description += f" because {self.state.me.node} is slow: {self.slow_reason}"
        if self.site:
            description = f"switching over to site {self.site}, new leader {self.target.node}"
            switched = msgspec.structs.replace(self.configuration, active_site=self.site)
            self.state.out.etcd_requests.append(
                ChangeConfiguration(self.number, self.epoch, self.revision, switched, switches=True)
            )
        if self.slow_reason:
            self.state.emit_event(self.kind, description, to=self.target.node, cause="slow")
        else:
            self.state.emit_event(self.kind, description, to=self.target.node)

    def _request(self, now: float) -> None:
        """Ask the target to campaign."""
        self.repeated_at = now
        self.state.send(self.target.node, Handover(self.epoch))

    def has_timed_out(self, now: float) -> bool:
        """Whether the current phase of the leadership transfer has timed out."""
        timings = self.state.timings
        if self.requested_at is None:
            return now - self.started_at > timings.handover_ms
        limit = timings.etcd_deadline_ms if self.site else timings.handover_ms
        return now - self.requested_at > limit


def choose_target(
    state: State,
    configuration: Configuration,
    peers: Iterable[Progress],
    wanted: str,
    site: str | None,
    avoid: Set[str],
) -> Progress | str:
    """Select the node to transfer leadership to, or return the reason why there is none.

    It is the in-sync peer `wanted`, or else the most up-to-date one in `site` (by default ours).
    A node in `avoid` is selected only if there is no other.
    """
    if site is not None:
        every_ms = state.identity.batches.get(site, 0)
        if every_ms and not configuration.in_sync.get(site):
            return (
                f"site {site} is replicated asynchronously, every {every_ms / 1000:g} s: "
                f"it needs a forced failover, which loses data"
            )
        refusal = switch_refusal(configuration, site)
        if refusal:
            return refusal
    members = configuration.in_sync[site or configuration.active_site]
    fit = [
        peer
        for peer in peers
        if peer.replica in members and wanted in ("", peer.node) and not peer.probing
    ]
    if fit:
        return max(fit, key=lambda peer: (peer.node not in avoid, peer.match, peer.last_contact_at))
    if site:
        return f"no replica of site {site} is caught up"
    return f"no in-sync peer {wanted or 'at all'} to hand over to"
