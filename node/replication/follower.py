"""The follower role: accepts entries and snapshots (M1, M2) and detects leader failure (T1, T2).

Timeouts never affect safety: a premature campaign loses or is rejected.

The suspicion timeout:

- The timeout is `suspicion_ms` as long as the leader's messages arrive at most two heartbeat
  intervals apart. A longer gap extends the timeout by six times the excess, to at most three times
  `suspicion_ms`. The follower remembers the largest recent excess, and halves it every 10 s.
- Candidates and voters both apply this timeout. A candidate adds a random delay of up to a quarter
  of `suspicion_ms`, and backs off after a lost election. Two candidates therefore cannot depose
  each other indefinitely.
"""

import msgspec

from coordinator.configuration import ReplicaId, is_takeover_quorum, takeover_size
from coordinator.election.messages import Campaign, CampaignLost, LeaderSeen
from node.replication.interface import SnapshotFetched, SnapshotMissed
from node.replication.log import is_chain
from node.replication.messages import Ack, Append, Mismatch, Offer, Suspect, Suspicion
from node.replication.state import DiscardedEntries, PeerViolation, ProtocolViolation, State


def on_offer(state: State, sender: ReplicaId, offer: Offer) -> None:
    """Start downloading a snapshot that the current leader offers, if this replica needs it.

    The offer must be of the promised epoch.

    The offer is ignored while another snapshot is downloading or installing.
    """
    busy = state.fetching is not None and state.fetching.epoch == state.promised
    busy = busy or state.is_installing
    if offer.epoch == state.promised and not busy and _needs_snapshot(state, offer):
        state.fetching = offer
        _log_download_event(state, f"fetching index {offer.index} from {sender.node}")
        state.out.fetch_snapshot.append((sender.node, offer))


def on_snapshot_fetched(state: State, fetched: SnapshotFetched, *, follows: bool) -> None:
    """Install a downloaded snapshot, unless the leader has changed or it is no longer needed."""
    offer = fetched.offer
    if state.fetching != offer:
        return
    state.fetching, state.missed = None, 0
    if not (follows and _needs_snapshot(state, offer)):
        return
    if offer.epoch == state.promised:
        state.install(offer)
        state.emit_event("snapshot", f"installing index {offer.index}", installing=offer.index)
    else:
        state.emit_event(
            "snapshot", f"not installed: epoch {offer.epoch}, which offered it, is over"
        )


def on_snapshot_missed(state: State, missed: SnapshotMissed) -> None:
    """Handle a failed snapshot download. The leader will repeat its offer."""
    if state.fetching == missed.offer:
        state.fetching = None
        state.missed += 1
        _log_download_event(state, f"not fetched: {missed.reason}")


def _log_download_event(state: State, description: str) -> None:
    """Log a snapshot download event, but only after 0, 1, 2, 4, 8, ... failed downloads."""
    if not state.missed & (state.missed - 1):
        state.emit_event("snapshot", description)


def _needs_snapshot(state: State, offer: Offer) -> bool:
    """Whether the leader's snapshot is ahead of our commit index and ends at an entry we lack.

    Any local entry at that index is then an uncommitted one of an older epoch, and safe to drop.
    """
    log = state.log
    return offer.index > state.commit and not log.matches(
        offer.index, offer.entry_epoch, offer.hash
    )


DISTRUST = 10
"""Eviction timeouts for which a leader is ignored after an invalid message: long enough to replace
it, but finite, because one corrupted bit can cause this.
"""


JITTER_FACTOR = 6
"""The suspicion timeout grows by this multiple of the leader's recent lateness (T2)."""

JITTER_HALF_LIFE_MS = 10_000.0
"""How quickly a late message from the leader is forgotten."""

STAGGER = 0.25
"""The largest random addition to a candidate's timeout, as a fraction of `suspicion_ms`."""


def handle_append(state: State, leader: str, append: Append) -> None:
    """Validate and store the log entries that the leader sent, and reply once durable (M1, M2).

    The caller has rejected lower epochs and promised a higher one in memory; the same write
    persists that promise. Raises `PeerViolation` for an invalid message, before changing anything.
    """
    log = state.log
    promise_is_new = state.promised > state.writes_promised
    if append.prev_index < log.base_index and append.prev_epoch > log.at(log.base_index).epoch:
        # That entry has left memory, but epochs never fall along a log.
        raise _log_conflict_error(state, f"disagrees at committed index {append.prev_index}")
    if append.prev_index > log.last_index or append.prev_index < log.base_index:
        # Below what memory holds everything is committed here: meet at the own commit index.
        hint = log.last_index if append.prev_index > log.last_index else state.commit
        _send_mismatch(state, leader, append, hint, promise_is_new)
        return
    if not log.matches(append.prev_index, append.prev_epoch, append.prev_hash):
        if append.prev_index <= state.commit:
            raise _log_conflict_error(state, f"disagrees at committed index {append.prev_index}")
        _send_mismatch(
            state, leader, append, _index_before_epoch(state, append.prev_index), promise_is_new
        )
        return
    if not is_chain(append.prev_index, append.prev_hash, append.entries):
        raise PeerViolation(f"entries after {append.prev_index} do not form a chain")

    matched = append.prev_index + len(append.entries)
    new = append.entries[log.matching_prefix_length(append.entries) :]
    if new and new[0].index <= log.last_index:
        if new[0].index <= state.commit:
            raise _log_conflict_error(state, f"would replace committed index {new[0].index}")
        if log.at(new[0].index).epoch == new[0].epoch:
            raise _log_conflict_error(
                state, f"has another entry of epoch {new[0].epoch} at index {new[0].index}"
            )
    if new or promise_is_new:
        state.append_entries(new)
    state.send_when_durable(leader, Ack(append.epoch, append.round, matched))
    state.advance_commit(min(append.commit_index, matched))
    state.holds = append.holds
    state.prune(append.floor)


def _log_conflict_error(state: State, what: str) -> PeerViolation | ProtocolViolation:
    """Build the error for a leader's log that conflicts with entries this replica must keep.

    A member with an intact log blames the leader. A non-member may have entries that a forced
    failover discarded (X4), and must halt.
    """
    state.check_log()
    if state.configuration is None or state.me in state.configuration.members:
        return PeerViolation(f"the leader {what}")
    return DiscardedEntries(
        f"the leader {what}: this replica has entries that a forced failover discarded; keep its "
        "files for reconciliation, and replace it with `kessai new-disk`"
    )


def _send_mismatch(
    state: State, leader: str, append: Append, hint: int, promise_is_new: bool
) -> None:
    """Tell the leader that its entries do not fit our log, and from which index to retry.

    Any new promise is persisted first.
    """
    if promise_is_new:
        state.write()
    state.send_when_durable(leader, Mismatch(append.epoch, append.round, hint))


def _index_before_epoch(state: State, index: int) -> int:
    """Return the last log index before the entries of the conflicting epoch (Raft 5.3)."""
    epoch = state.log.at(index).epoch
    while index > state.commit and state.log.at(index).epoch == epoch:
        index -= 1
    return index


class Follower(msgspec.Struct):
    """The follower role: monitors the leader and campaigns when it fails.

    - `recent_gap_ms`: the longest recent gap between the leader's messages.
    - `jitter_ms`: the most by which a recent gap exceeded two heartbeat intervals, the longest
      that a healthy leader leaves.
    - `stagger_factor`: a random factor from 1 to 2.
    - `handover_epoch`: the epoch whose leader requested a transfer to us (H1, H2).
    - `distrusted`: the epoch whose leader is ignored until `distrusted_until` (M2).

    Times are milliseconds.
    """

    state: State
    since: float
    leader: str = ""
    leader_epoch: int = 0
    last_contact_at: float = 0.0
    recent_gap_ms: float = 0.0
    jitter_ms: float = 0.0
    refused: bool = False
    key_absent_since: float | None = None
    key_absent_at: int = 0
    stagger_factor: float = 1.0
    losses: int = 0
    backoff_until: float = 0.0
    campaigning: str = ""
    handover_epoch: int = 0
    distrusted: int = 0
    distrusted_until: float = 0.0
    votes_requested_at: float = -1e18
    votes: dict[ReplicaId, float] = msgspec.field(default_factory=dict)

    role = "follower"

    def __post_init__(self) -> None:
        self.last_contact_at = self.since
        self.stagger_factor = 1.0 + self.state.random()

    # -- what it hears --------------------------------------------------------------------------

    def on_leader_contact(self, leader: str, epoch: int, now: float) -> None:
        """Record that the leader was just heard from, and clear any suspicion that it failed."""
        if epoch < self.leader_epoch:
            return  # says nothing about the liveness of the newer leader (T2)
        if epoch != self.leader_epoch or leader != self.leader:
            self._follow_epoch(leader, epoch)
        else:
            self._record_gap(now - self.last_contact_at)
        self.recent_gap_ms = max(now - self.last_contact_at, 0.95 * self.recent_gap_ms)
        self.last_contact_at = now
        self.refused = False
        self.losses = 0
        self.votes.clear()

    def _record_gap(self, gap_ms: float) -> None:
        """Update the jitter estimate with the time between two messages from the leader."""
        timings = self.state.timings
        late_ms = gap_ms - 2 * timings.heartbeat_ms
        self.jitter_ms *= 0.5 ** (gap_ms / JITTER_HALF_LIFE_MS)
        if late_ms > self.jitter_ms:
            self.jitter_ms = max(self.jitter_ms, min(late_ms, timings.suspicion_ms / 2))

    @property
    def timeout_ms(self) -> float:
        """Return how long the leader may be silent before this follower suspects it (T2).

        The timeout grows to at most three times `suspicion_ms` after late messages.
        """
        suspicion_ms = self.state.timings.suspicion_ms
        if not self.jitter_ms:
            return suspicion_ms
        return suspicion_ms + min(JITTER_FACTOR * self.jitter_ms, 2 * suspicion_ms)

    def distrust(self, leader: ReplicaId, epoch: int, violation: PeerViolation, now: float) -> None:
        """Temporarily ignore a leader that violated the protocol.

        The leader is replaced if the others agree (T1), or else evicts this replica (S6).
        """
        self.distrusted = epoch
        self.distrusted_until = now + DISTRUST * self.state.timings.eviction_ms
        self.state.fetching = None
        self.state.emit_event("breach", f"rejected leader {leader} of epoch {epoch}: {violation}")

    def distrusts(self, epoch: int, now: float) -> bool:
        """Whether messages from the leader of `epoch` are being ignored."""
        return epoch == self.distrusted and now < self.distrusted_until

    def on_leader_seen(self, seen: LeaderSeen, now: float) -> None:
        """Update the known leader from an etcd event about the leader key."""
        if seen.epoch == 0:
            if seen.revision > self.leader_epoch:
                self.key_absent_at = seen.revision
                if self.key_absent_since is None:
                    self.key_absent_since = now
            self.campaign_if_requested(now)
            return
        self.key_absent_since = None
        if seen.epoch > self.leader_epoch:  # below the promise, too: after a fence (X4)
            self._follow_epoch(seen.node, seen.epoch)
            self.last_contact_at = now  # T2: from first learning of it
        elif seen.epoch == self.leader_epoch:
            self.leader = seen.node  # a Suspect gave us only the epoch

    def on_peer_refused(self, node: str, now: float) -> None:
        """Suspect the leader, and ask for votes, as soon as it refuses a connection (T2)."""
        if node == self.leader:
            self.refused = True
            self.on_tick(now)

    def on_suspect(self, asker: ReplicaId, epoch: int, now: float) -> None:
        """Reply to a peer's request for a vote on whether the leader of `epoch` has failed (T1).

        If the epoch is new to us, its suspicion timeout starts now.
        """
        if epoch > self.leader_epoch:
            self._follow_epoch("", epoch)
            self.last_contact_at = now
        agreed = epoch == self.leader_epoch and (
            self.refused or now - self.last_contact_at > self.timeout_ms
        )
        self.state.send(asker.node, Suspicion(epoch, agreed))

    def on_suspicion(self, sender: ReplicaId, suspicion: Suspicion, now: float) -> None:
        """Record a peer's vote on whether the leader has failed.

        The vote is valid for one suspicion timeout.
        """
        if suspicion.agreed and suspicion.epoch == self.leader_epoch:
            self.votes[sender] = now
            self._campaign_if_due(now)

    def on_campaign_lost(self, lost: CampaignLost, now: float) -> None:
        """Back off with jitter after a lost or timed-out campaign (T2)."""
        if lost.attempt == self.campaigning:
            self.campaigning = ""
            self._back_off(now)

    def on_handover(self, epoch: int, now: float) -> None:
        """Try to become leader at once, because the current leader asked this replica to (H1).

        In the other site there is nothing to campaign for before the site is switched (H2).
        """
        if epoch == self.leader_epoch == self.state.promised:
            self.handover_epoch = epoch
            if self.campaigning:
                return  # the leader repeats its request
            identity = self.state.identity
            here = identity.peers.get(self.leader) == identity.site
            fit = self.state.is_member() and not self.state.is_disk_hung(now)  # T10
            if here and fit and self.key_absent_since is None:
                self._campaign(epoch, f"handed over by {self.leader}", "handover", now)
            else:
                self.campaign_if_requested(
                    now
                )  # the etcd event may have arrived before this message

    def delay_campaign(self, now: float) -> None:
        """Postpone this replica's next election attempt, so that another replica can go first."""
        self.backoff_until = now + self.state.timings.suspicion_ms * self.stagger_factor

    def on_tick(self, now: float) -> None:
        """Request votes if the leader is suspected, and campaign once a quorum agrees."""
        if (
            self.suspects_leader(now)
            and now - self.votes_requested_at >= self.state.timings.heartbeat_ms
        ):
            self.votes_requested_at = now
            if self.state.is_member() and self.leader_epoch:
                for member in sorted(self._active_set() - {self.state.me}):
                    self.state.send(member.node, Suspect(self.leader_epoch))
        self._campaign_if_due(now)

    def is_urgent(self, now: float) -> bool:
        """Whether timers must run faster, because the leader may have failed and be replaced."""
        late = now - self.last_contact_at > self.timeout_ms - self.state.timings.heartbeat_ms
        missed = self.refused or self.key_absent_since is not None or late
        return missed and self.state.is_member()

    def is_leader_late(self, now: float) -> bool:
        """Whether the leader's next message is unusually late.

        The threshold is adaptive, since fast ticks slow a busy host.
        """
        silent_ms = now - self.last_contact_at
        return silent_ms > 2 * self.recent_gap_ms and silent_ms > self.state.timings.watchful_ms

    # -- what it concludes ----------------------------------------------------------------------

    def suspects_leader(self, now: float) -> bool:
        """Whether the leader has timed out or refused a connection (T2)."""
        if not self.leader_epoch:
            return False
        if self.refused:
            return True
        timings = self.state.timings
        if now - self.last_contact_at <= timings.suspicion_ms:
            return False  # the limit is never lower
        limit = self.timeout_ms + STAGGER * timings.suspicion_ms * (self.stagger_factor - 1)
        if takeover_size(len(self._active_set())) == 1:
            # Our vote alone is a quorum, so give a live leader time to evict us first.
            limit = timings.eviction_ms + limit + timings.etcd_deadline_ms
        return now - self.last_contact_at > limit

    def _active_set(self) -> frozenset[ReplicaId]:
        """The active site's in-sync set, or an empty set before a configuration is known."""
        configuration = self.state.configuration
        return configuration.active_set if configuration is not None else frozenset()

    def _campaign_if_due(self, now: float) -> None:
        """Try to become leader if there is none, or if enough replicas agree that it has failed."""
        if self.key_absent_since is None and not self.suspects_leader(now):
            return
        if self.campaigning or now < self.backoff_until or not self.state.is_member():
            return
        if self.state.is_disk_hung(now):
            return  # T10
        if self.key_absent_since is not None:
            if self.handover_epoch and self.handover_epoch == self.leader_epoch:
                self._campaign(0, f"{self.leader} has switched to this site", "switch", now)
                return
            if now - self.key_absent_since >= self._candidate_delay_ms(now):
                self._campaign(0, "the leader key is absent", "no leader", now)
            return
        configuration = self.state.configuration
        assert configuration is not None  # is_member()
        horizon = now - self.state.timings.suspicion_ms
        agreeing = {voter for voter, at in self.votes.items() if at >= horizon} | {self.state.me}
        if is_takeover_quorum(configuration, self.state.identity.site, agreeing):
            why = (
                "refuses connections"
                if self.refused
                else f"silent {now - self.last_contact_at:.0f} ms"
            )
            self._campaign(
                self.leader_epoch,
                f"{self.leader or 'the leader'} {why}, agreed by {len(agreeing)}",
                "refused" if self.refused else "silent",
                now,
            )

    def _candidate_delay_ms(self, now: float) -> float:
        """Return how long to wait without a leader key, so that usually one candidate campaigns.

        After a site failover, the member with the lowest name goes first, without a delay.
        """
        identity = self.state.identity
        has_site_changed = identity.peers.get(self.leader, identity.site) != identity.site
        is_unplanned = now - self.last_contact_at > self.state.timings.suspicion_ms
        if has_site_changed and is_unplanned and self.state.me == min(self._active_set()):
            return 0.0
        return self.state.timings.heartbeat_ms * self.stagger_factor / 2

    def campaign_if_requested(self, now: float) -> None:
        """Campaign if a requested leadership transfer has now become possible (H1, H2)."""
        if self.handover_epoch:
            self._campaign_if_due(now)

    def _campaign(self, suspected: int, why: str, cause: str, now: float) -> None:
        """Try to become leader: log the reason, and queue an election request for etcd."""
        identity = self.state.identity
        self.campaigning = f"{self.state.me}/{identity.incarnation}/{self.state.next_attempt()}"
        silent_ms = round(now - self.last_contact_at)
        self.state.emit_event(
            "campaign", why, cause=cause, previous=self.leader, silent_ms=silent_ms
        )
        self.state.out.etcd_requests.append(
            Campaign(self.campaigning, suspected, self.state.revision)
        )

    def _back_off(self, now: float) -> None:
        """Delay the next campaign with randomised exponential backoff."""
        self.losses = min(self.losses + 1, 6)
        base = self.state.timings.heartbeat_ms * 2.0**self.losses
        self.backoff_until = now + base * (0.5 + self.state.random())
        self.votes.clear()

    def _follow_epoch(self, leader: str, epoch: int) -> None:
        """Record a new leader's name and epoch, and reset failure detection for it."""
        self.leader, self.leader_epoch = leader, epoch
        self.refused = False
        if epoch > self.key_absent_at:  # otherwise a late message about a deleted key
            self.key_absent_since = None
        self.handover_epoch = 0
        self.votes.clear()
        self.stagger_factor = 1.0 + self.state.random()
