"""Following: take entries, or a snapshot, from the leader, and notice when there is none any more.

The receiver's rules for Append are here (M1, M2), and the timers that decide when to try for the
leadership (T1, T2). Timers are never about safety: whoever tries too early loses or is refused.
"""

from __future__ import annotations

import msgspec

from coordinator.configuration import ReplicaId, is_takeover_quorum, takeover_size
from coordinator.election_messages import Campaign, CampaignLost, LeaderSeen
from node.replication.interface import SnapshotFetched, SnapshotMissed
from node.replication.log import is_chain
from node.replication.messages import Ack, Append, Mismatch, Offer, Suspect, Suspicion
from node.replication.state import PeerViolation, ProtocolViolation, State


def on_offer(state: State, sender: ReplicaId, offer: Offer) -> None:
    """Fetch it, unless one is on its way already or the own log has got there. One of an epoch that
    is over is fetched in vain, and while one is being installed its file must be left alone.
    """
    busy = state.fetching is not None and state.fetching.epoch == state.promised
    installing = state.durable_index < state.log.base_index
    if offer.epoch == state.promised and not (busy or installing) and _is_wanted(state, offer):
        state.fetching = offer
        _tell(state, f"fetching index {offer.index} from {sender.node}")
        state.out.fetch_snapshot.append((sender.node, offer))


def on_snapshot_fetched(state: State, fetched: SnapshotFetched, *, follows: bool) -> None:
    """Install it, unless its epoch is over, or the log has got there by itself meanwhile."""
    offer = fetched.offer
    if state.fetching != offer:
        return
    state.fetching, state.missed = None, 0
    if not (follows and _is_wanted(state, offer)):
        return
    if offer.epoch == state.promised:
        state.install(offer)
        state.event("snapshot", f"installing index {offer.index}", installing=offer.index)
    else:
        state.event("snapshot", f"not installed: epoch {offer.epoch}, which offered it, is over")


def on_snapshot_missed(state: State, missed: SnapshotMissed) -> None:
    """It did not come whole: the leader offers again."""
    if state.fetching == missed.offer:
        state.fetching = None
        state.missed += 1
        _tell(state, f"not fetched: {missed.reason}")


def _tell(state: State, words: str) -> None:
    """Of the first tries, then ever more rarely: who has no room is offered one twice a second, and
    all else would soon be gone from the operators' record."""
    if not state.missed & (state.missed - 1):
        state.event("snapshot", words)


def _is_wanted(state: State, offer: Offer) -> bool:
    """Is the offer beyond what is known to be committed here, and not in the log? Then whatever
    the log has at its index, an uncommitted suffix of an older epoch, will not be kept anyhow.
    """
    log = state.log
    return offer.index > state.commit and not log.matches(
        offer.index, offer.entry_epoch, offer.hash
    )


DISTRUST = 10
"""For how many eviction times nothing is taken from a leader that has sent what none can send: long
enough to replace it, and not for good, since one wrong bit on the way is enough."""


def accept(state: State, leader: str, append: Append) -> None:
    """Judge an Append of the promised epoch by M1 and M2, persist what is new, vow the answer.

    The caller has refused lower epochs and promised a higher one (in memory; this makes it
    durable with the same write). Raises `PeerViolation` for what no leader can send, before anything
    is changed: committed entries are never replaced.
    """
    log = state.log
    promise_is_new = state.promised > state.writes_promised
    if append.prev_index > log.last_index or append.prev_index < log.base_index:
        # Below what memory holds everything is committed here: meet at the own commit index.
        hint = log.last_index if append.prev_index > log.last_index else state.commit
        _mismatch(state, leader, append, hint, promise_is_new)
        return
    if not log.matches(append.prev_index, append.prev_epoch, append.prev_hash):
        if append.prev_index <= state.commit:
            raise _contradiction(state, f"disagrees at committed index {append.prev_index}")
        _mismatch(state, leader, append, _before_epoch(state, append.prev_index), promise_is_new)
        return
    if not is_chain(append.prev_index, append.prev_hash, append.entries):
        raise PeerViolation(f"entries after {append.prev_index} do not form a chain")

    matched = append.prev_index + len(append.entries)
    new = append.entries[log.agrees(append.entries) :]
    if new and new[0].index <= log.last_index:
        if new[0].index <= state.commit:
            raise _contradiction(state, f"would replace committed index {new[0].index}")
        if log.at(new[0].index).epoch == new[0].epoch:
            raise _contradiction(
                state, f"has another entry of epoch {new[0].epoch} at index {new[0].index}"
            )
    if new or promise_is_new:
        state.take(new)
    state.vow(leader, Ack(append.epoch, append.round, matched))
    state.advance_commit(min(append.commit_index, matched))
    state.prune(append.floor)


def _contradiction(state: State, what: str) -> PeerViolation | ProtocolViolation:
    """One of two logs is wrong. Ours is not, if it is whole and counts; one that does not count may
    hold what a promotion with loss has given up (X4), and must vouch for nothing any more."""
    state.check_log()
    if state.configuration is None or state.me in state.configuration.members:
        return PeerViolation(f"the leader {what}")
    return ProtocolViolation(
        f"the leader {what}: this replica has entries that a forced failover discarded; keep its "
        "files for reconciliation, and replace it with `kessai new-disk`"
    )


def _mismatch(state: State, leader: str, append: Append, hint: int, promise_is_new: bool) -> None:
    if promise_is_new:
        state.write()
    state.vow(leader, Mismatch(append.epoch, append.round, hint))


def _before_epoch(state: State, index: int) -> int:
    """The last index before the run of entries that share the conflicting epoch (Raft 5.3)."""
    epoch = state.log.at(index).epoch
    while index > state.commit and state.log.at(index).epoch == epoch:
        index -= 1
    return index


class Follower(msgspec.Struct):
    """Follows `leader` of `leader_epoch`, or waits for one. Times are the caller's milliseconds.

    `usual_ms` is for how long the leader was silent at most, of late.
    `called` is the epoch whose leader has asked us to take over from it (H1, H2); that of the epoch
    `distrusted` is not heard before `distrusted_until` (M2).
    """

    state: State
    since: float
    leader: str = ""
    leader_epoch: int = 0
    heard_at: float = 0.0
    usual_ms: float = 0.0
    refused: bool = False
    key_absent_since: float | None = None
    key_absent_at: int = 0
    patience: float = 1.0
    losses: int = 0
    quiet_until: float = 0.0
    campaigning: str = ""
    called: int = 0
    distrusted: int = 0
    distrusted_until: float = 0.0
    asked_at: float = -1e18
    votes: dict[ReplicaId, float] = msgspec.field(default_factory=dict)

    role = "follower"

    def __post_init__(self) -> None:
        self.heard_at = self.since
        self.patience = 1.0 + self.state.random()

    # -- what it hears --------------------------------------------------------------------------

    def on_leader_sign(self, leader: str, epoch: int, now: float) -> None:
        """A Fence or Append of `epoch` came from `leader`."""
        if epoch < self.leader_epoch:
            return  # etcd has named a newer one, of whose life this says nothing (T2)
        if epoch != self.leader_epoch or leader != self.leader:
            self._new_epoch(leader, epoch)
        self.usual_ms = max(now - self.heard_at, 0.95 * self.usual_ms)
        self.heard_at = now
        self.refused = False
        self.losses = 0
        self.votes.clear()

    def distrust(self, leader: ReplicaId, epoch: int, breach: PeerViolation, now: float) -> None:
        """Hear nothing from this leader any more. To us it is silent, then: if it is to the others,
        too, it is replaced (T1); if not, it evicts us (S6)."""
        self.distrusted = epoch
        self.distrusted_until = now + DISTRUST * self.state.timings.eviction_ms
        self.state.fetching = None
        self.state.event("breach", f"rejected leader {leader} of epoch {epoch}: {breach}")

    def distrusts(self, epoch: int, now: float) -> bool:
        """Is what the leader of `epoch` says to be dropped unheard?"""
        return epoch == self.distrusted and now < self.distrusted_until

    def on_leader_seen(self, seen: LeaderSeen, now: float) -> None:
        """etcd says who holds the leader key."""
        if seen.epoch == 0:
            if seen.revision > self.leader_epoch:
                self.key_absent_at = seen.revision
                if self.key_absent_since is None:
                    self.key_absent_since = now
            self.answer_call(now)
            return
        self.key_absent_since = None
        if seen.epoch > self.leader_epoch:  # below the promise, too: after a fence (X4)
            self._new_epoch(seen.node, seen.epoch)
            self.heard_at = now  # T2: from first learning of it
        elif seen.epoch == self.leader_epoch:
            self.leader = seen.node  # a peer that asked has told us the epoch alone

    def on_peer_refused(self, node: str) -> None:
        """A refused connection from the leader's process counts at once (T2)."""
        if node == self.leader:
            self.refused = True

    def on_suspect(self, asker: ReplicaId, epoch: int, now: float) -> None:
        """A peer asks whether the leader of `epoch` is gone for us, too (T1).

        Of an epoch that etcd has not told us of we learn so, and wait for its leader from now on.
        """
        if epoch > self.leader_epoch:
            self._new_epoch("", epoch)
            self.heard_at = now
        agreed = epoch == self.leader_epoch and (
            self.refused or now - self.heard_at > self.state.timings.suspicion_ms
        )
        self.state.send(asker.node, Suspicion(epoch, agreed))

    def on_suspicion(self, sender: ReplicaId, suspicion: Suspicion, now: float) -> None:
        """A peer's answer; a yes is good for one suspicion time."""
        if suspicion.agreed and suspicion.epoch == self.leader_epoch:
            self.votes[sender] = now
            self._campaign_if_due(now)

    def on_campaign_lost(self, lost: CampaignLost, now: float) -> None:
        """Somebody else won, or etcd did not answer: wait longer each time, at random (T2)."""
        if lost.attempt == self.campaigning:
            self.campaigning = ""
            self._be_quiet(now)

    def on_handover(self, epoch: int, now: float) -> None:
        """The leader has drained and asks us to campaign without votes or waits (H1).

        In the other site there is nothing to campaign for before the site is switched (H2).
        """
        if epoch == self.leader_epoch == self.state.promised:
            self.called = epoch
            identity = self.state.identity
            here = identity.peers.get(self.leader) == identity.site
            fit = self.state.is_member() and not self.state.disk_hangs(now)  # T10
            if here and fit and self.key_absent_since is None:
                self._campaign(epoch, f"handed over by {self.leader}", "handover", now)
            else:
                self.answer_call(now)  # etcd's news may have been faster than this word

    def step_back(self, now: float) -> None:
        """We could not lead with this log: let somebody else try first."""
        self.quiet_until = now + self.state.timings.suspicion_ms * self.patience

    def on_tick(self, now: float) -> None:
        """Ask for agreement, or campaign, where it is time to."""
        if self.suspects(now) and now - self.asked_at >= self.state.timings.heartbeat_ms:
            self.asked_at = now
            if self.state.is_member() and self.leader_epoch:
                for member in sorted(self._active_set() - {self.state.me}):
                    self.state.send(member.node, Suspect(self.leader_epoch))
        self._campaign_if_due(now)

    def is_urgent(self, now: float) -> bool:
        """Is a leader missed, by one who may replace it?"""
        missed = self.refused or self.key_absent_since is not None or self.misses_leader(now)
        return missed and self.state.is_member()

    def misses_leader(self, now: float) -> bool:
        """Has it been silent for longer than it uses to be? On a busy machine all are slow, and
        looking closer makes them slower."""
        return now - self.heard_at > max(self.state.timings.watchful_ms, 2 * self.usual_ms)

    # -- what it concludes ----------------------------------------------------------------------

    def suspects(self, now: float) -> bool:
        """Is it time to think that the leader is gone? (T2)"""
        if not self.leader_epoch:
            return False
        if self.refused:
            return True
        timings = self.state.timings
        limit = timings.suspicion_ms * self.patience
        if takeover_size(len(self._active_set())) == 1:
            # Nobody else could contradict us: leave a sitting leader time to evict us first.
            limit = timings.eviction_ms + limit + timings.etcd_deadline_ms
        return now - self.heard_at > limit

    def _active_set(self) -> frozenset[ReplicaId]:
        configuration = self.state.configuration
        return configuration.active_set if configuration is not None else frozenset()

    def _campaign_if_due(self, now: float) -> None:
        if self.campaigning or now < self.quiet_until or not self.state.is_member():
            return
        if self.state.disk_hangs(now):
            return  # T10
        if self.key_absent_since is not None:
            if self.called and self.called == self.leader_epoch:
                self._campaign(0, f"{self.leader} has switched to this site", "switch", now)
                return
            # Spread the candidates a little: the first one usually spares the others the try.
            if now - self.key_absent_since >= self.state.timings.heartbeat_ms * self.patience / 2:
                self._campaign(0, "the leader key is absent", "no leader", now)
            return
        if not self.suspects(now):
            return
        configuration = self.state.configuration
        assert configuration is not None  # is_member()
        horizon = now - self.state.timings.suspicion_ms
        agreeing = {voter for voter, at in self.votes.items() if at >= horizon} | {self.state.me}
        if is_takeover_quorum(configuration, self.state.identity.site, agreeing):
            why = "refuses connections" if self.refused else f"silent {now - self.heard_at:.0f} ms"
            self._campaign(
                self.leader_epoch,
                f"{self.leader or 'the leader'} {why}, agreed by {len(agreeing)}",
                "refused" if self.refused else "silent",
                now,
            )

    def answer_call(self, now: float) -> None:
        """News from etcd: is it time to do what the last leader has asked for (H1, H2)?"""
        if self.called:
            self._campaign_if_due(now)

    def _campaign(self, suspected: int, why: str, cause: str, now: float) -> None:
        identity = self.state.identity
        self.campaigning = f"{self.state.me}/{identity.life}/{self.state.next_attempt()}"
        silent_ms = round(now - self.heard_at)
        self.state.event("campaign", why, cause=cause, previous=self.leader, silent_ms=silent_ms)
        self.state.out.ask_registry.append(
            Campaign(self.campaigning, suspected, self.state.revision)
        )

    def _be_quiet(self, now: float) -> None:
        self.losses = min(self.losses + 1, 6)
        base = self.state.timings.heartbeat_ms * 2.0**self.losses
        self.quiet_until = now + base * (0.5 + self.state.random())
        self.votes.clear()

    def _new_epoch(self, leader: str, epoch: int) -> None:
        self.leader, self.leader_epoch = leader, epoch
        self.refused = False
        if epoch > self.key_absent_at:  # else a late word of a key that is known to be gone
            self.key_absent_since = None
        self.called = 0
        self.votes.clear()
        self.patience = 1.0 + self.state.random()
