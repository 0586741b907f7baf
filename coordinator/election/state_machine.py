"""One replica's leader election, as a state machine without I/O.

`Campaigns` acquires the leader key, `ConfigurationChanges` writes a leader's configuration changes,
and `Election` drives both with etcd's responses and watch events.
"""

import msgspec

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.campaigns import Attempt, Campaigns
from coordinator.election.messages import (
    Campaign,
    ChangeConfiguration,
    ConfigurationSeen,
    ElectionRequest,
    GuardFailed,
    GuardPassed,
    GuardUnknown,
    LeaderSeen,
    Resign,
    Won,
)
from coordinator.election.transactions import (
    Answered,
    Confirm,
    EtcdState,
    LeaderChanged,
    NotDone,
    Output,
    PutLeader,
    ReadBack,
    Unknown,
)
from coordinator.records import LeaderRecord


class ConfigurationChanges:
    """Tracks a leader's in-flight configuration transactions in etcd (E4, E5).

    Failure is reported only when the change can no longer commit. If the outcome is unknown, the
    replica is told to retry after `retry_ms` (S4).
    """

    def __init__(self, retry_ms: int) -> None:
        self._retry_ms = retry_ms
        self._open: dict[int, ChangeConfiguration] = {}
        self._unknown_at_ms: dict[int, int] = {}  # when to emit GuardUnknown

    @property
    def wake_ms(self) -> int | None:
        """Return the time at which `tick` must next be called, or None if nothing is due."""
        return min(self._unknown_at_ms.values(), default=None)

    def send(self, request: ChangeConfiguration, out: Output) -> None:
        """Send or resend a configuration change to etcd."""
        self._open[request.change] = request
        self._unknown_at_ms.pop(request.change, None)
        out.requests.append(request)

    def on_response(
        self,
        request: ChangeConfiguration,
        succeeded: bool,
        seen: EtcdState,
        now_ms: int,
        out: Output,
    ) -> None:
        """Decide from etcd's response if a configuration change passed, failed or is unknown."""
        if request.change not in self._open:
            return
        revision = seen.configuration_revision
        made = revision > request.revision and seen.configuration == request.configuration
        if seen.configuration is None:  # the write may have changed an outdated one (X7)
            self._finish(GuardFailed(request.change), out)
        elif succeeded:
            self._finish(GuardPassed(request.change, seen.revision), out)
        elif made and (request.switches or seen.epoch == request.epoch):
            # A switchover deletes the leader key, so the epoch cannot confirm it. The target
            # configuration does, whichever process wrote it (E5).
            self._finish(GuardPassed(request.change, revision), out)
        elif seen.epoch == request.epoch and revision == request.revision:
            self.schedule_unknown(request, now_ms)
        else:
            self._finish(GuardFailed(request.change), out)

    def on_configuration_seen(
        self, epoch: int, revision: int, configuration: Configuration, out: Output
    ) -> None:
        """Report our pending configuration changes as committed if etcd now shows their value.

        This applies only while their leader still holds the leader key, and not to site switches.
        """
        for request in list(self._open.values()):
            ours = request.epoch == epoch and not request.switches
            if ours and revision > request.revision and configuration == request.configuration:
                self._finish(GuardPassed(request.change, revision), out)

    def read_back(self, request: ChangeConfiguration, out: Output) -> None:
        """Request an etcd read to learn whether a configuration change was committed."""
        if request.change in self._open:
            out.requests.append(ReadBack(request))

    def schedule_unknown(self, request: ChangeConfiguration, now_ms: int) -> None:
        """Set a timer to tell the leader that its configuration write has an unknown outcome.

        The leader then retries the write.
        """
        if request.change in self._open:
            self._unknown_at_ms[request.change] = now_ms + self._retry_ms

    def tick(self, now_ms: int, out: Output) -> None:
        """Tell the leader that a configuration write's outcome is unknown, once its timer ends.

        The event is `GuardUnknown`.
        """
        for number, at_ms in list(self._unknown_at_ms.items()):
            if now_ms >= at_ms:
                self._finish(GuardUnknown(number), out)

    def _finish(self, event: GuardPassed | GuardFailed | GuardUnknown, out: Output) -> None:
        """Stop tracking a configuration change, and emit the event with its result."""
        del self._open[event.change]
        self._unknown_at_ms.pop(event.change, None)
        out.events.append(event)


class LeaseGranted(msgspec.Struct, frozen=True):
    """Election input: etcd granted this process a lease."""

    lease: int


class LeaseLost(msgspec.Struct, frozen=True):
    """Election input: the lease expired, deleting the keys attached to it."""

    lease: int


class Ticked(msgspec.Struct, frozen=True):
    """Election input: a timer fired."""


Input = (
    ElectionRequest
    | Answered
    | NotDone
    | Unknown
    | EtcdState
    | LeaderChanged
    | ConfigurationSeen
    | LeaseGranted
    | LeaseLost
    | Ticked
)


class _Win(msgspec.Struct):
    """An acquired leader key that still awaits the membership check (T3)."""

    attempt: Attempt
    deadline_ms: int
    read_at_ms: int | None  # None while a read is in flight


class Election:
    """The leader election state machine of one replica process.

    `incarnation` is a random id that makes nonces unique. A campaign completes within
    `campaign_ms`, or twice that after a last-moment win. Failed requests are retried every
    `retry_ms`.
    """

    def __init__(
        self,
        me: ReplicaId,
        site: str,
        endpoint: str,
        incarnation: str,
        *,
        campaign_ms: int,
        retry_ms: int,
    ) -> None:
        self._me = me
        self._campaigns = Campaigns(
            LeaderRecord(me.node, me.disk, site, endpoint, nonce=""),
            incarnation,
            campaign_ms=campaign_ms,
            retry_ms=retry_ms,
        )
        self._campaign_ms = campaign_ms
        self._retry_ms = retry_ms
        self._now_ms = 0
        self._wins: dict[int, _Win] = {}  # by epoch
        self._held = 0  # the epoch last reported as won, while the key still has it
        self._deleting: dict[int, int | None] = {}  # by epoch: when to send again
        self._changes = ConfigurationChanges(retry_ms)
        self._leader_as_of = -1
        self.epoch = 0
        """The leader key's revision as last seen; 0 when nobody holds it."""
        self.configuration: Configuration | None = None
        """The configuration as last seen."""
        self.configuration_revision = 0

    @property
    def wake_ms(self) -> int | None:
        """Return the time of the election's next timeout or retry, or None if there is none."""
        times = [self._campaigns.wake_ms, self._changes.wake_ms, *self._deleting.values()]
        for win in self._wins.values():
            times += [win.read_at_ms, win.deadline_ms]
        return min((time for time in times if time is not None), default=None)

    def step(self, input: Input, now_ms: int) -> Output:
        """Advance the leader election by one input, and return its etcd requests and events."""
        self._now_ms = now_ms
        out = Output()
        match input:
            case EtcdState():
                self._on_etcd_state(input, out)
            case LeaderChanged(revision, epoch, leader):
                self._update_leader(revision, epoch, leader, out)
            case ConfigurationSeen(configuration, revision):
                self._update_configuration(revision, configuration, out)
            case LeaseGranted(lease):
                self._campaigns.lease_granted(lease, out)
            case LeaseLost(lease):
                self._campaigns.lease_lost(lease)
            case Campaign():
                self._campaigns.start(input, now_ms, out)
            case Resign(epoch):
                self._delete_leader_key(epoch, out)
            case ChangeConfiguration():
                self._changes.send(input, out)
            case Answered():
                self._on_response(input, out)
            case Unknown() | NotDone():
                self._on_failure(input, out)
            case Ticked():
                self._on_tick(out)
        self._request_confirmations(out)
        return out

    # --- Having won (T3) ----------------------------------------------------------------------

    def _request_confirmations(self, out: Output) -> None:
        """Read etcd for each win that only the watch has shown, or whose last read has failed."""
        for epoch, win in self._wins.items():
            if win.read_at_ms is not None and self._now_ms >= win.read_at_ms:
                win.read_at_ms = None
                out.requests.append(Confirm(win.attempt.put.record.nonce, epoch))

    def _on_confirmed(self, seen: EtcdState, out: Output) -> None:
        """Announce an election win that etcd confirmed, or resign if no longer in sync (T3)."""
        epoch = seen.epoch
        win = self._wins.get(epoch)
        if win is None:
            return  # it is another replica's, or was decided already
        if seen.configuration is None or self.configuration is None:
            self._abandon_win(epoch, "etcd has no valid configuration", out)  # X7
            return
        if self._me not in self.configuration.active_set:
            self._abandon_win(epoch, "not in the active site's in-sync set", out)
            return
        del self._wins[epoch]
        self._held = epoch
        out.events.append(
            Won(win.attempt.name, self._held, self.configuration, self.configuration_revision)
        )
        out.events.append(LeaderSeen(self._held, self._me.node, self._me.disk, self._held))

    def _abandon_win(self, epoch: int, reason: str, out: Output) -> None:
        """Report an unconfirmed win as lost, and delete its leader key."""
        self._campaigns.report_lost(self._wins.pop(epoch).attempt, reason, out)
        self._delete_leader_key(epoch, out)

    def _delete_leader_key(self, epoch: int, out: Output) -> None:
        """Give up leadership of `epoch` by queueing the deletion of its leader key in etcd."""
        if epoch == self._held:
            self._held = 0
        self._deleting[epoch] = None
        out.requests.append(Resign(epoch))

    # --- What etcd holds ----------------------------------------------------------------------

    def _on_etcd_state(self, seen: EtcdState, out: Output) -> None:
        """Update the known leader and configuration from a consistent etcd read."""
        self._update_leader(seen.revision, seen.epoch, seen.leader, out)
        if seen.configuration is not None:
            self._update_configuration(seen.configuration_revision, seen.configuration, out)

    def _update_configuration(
        self, revision: int, configuration: Configuration, out: Output
    ) -> None:
        """Adopt and announce a configuration if its revision is newer."""
        if revision > self.configuration_revision:
            self.configuration, self.configuration_revision = configuration, revision
            out.events.append(ConfigurationSeen(configuration, revision))
            # Of the leader key all is known up to this revision: the watch keeps etcd's order, and
            # a read shows both as they were together.
            self._changes.on_configuration_seen(self.epoch, revision, configuration, out)

    def _update_leader(
        self, as_of: int, epoch: int, leader: LeaderRecord | None, out: Output
    ) -> None:
        """Record who is leader according to etcd, and emit `LeaderSeen` if that has changed.

        Information no newer than the last is ignored. Our unconfirmed wins of other epochs are
        reported as lost.
        """
        if as_of <= self._leader_as_of:
            return
        changed = epoch != self.epoch or self._leader_as_of < 0
        self._leader_as_of, self.epoch = as_of, epoch
        for gone in [won for won in self._wins if won != epoch]:
            taken = self._wins.pop(gone).attempt
            self._campaigns.report_lost(taken, "lost the leader key before confirming it", out)
        if epoch != self._held:
            self._held = 0
        self._deleting = {e: at for e, at in self._deleting.items() if e == epoch or e > as_of}
        if leader is not None and ReplicaId(leader.node, leader.disk) == self._me:
            self._on_own_leader_key(epoch, leader.nonce, out)
        if changed and epoch not in self._wins:
            node, disk = (leader.node, leader.disk) if leader else ("", "")
            out.events.append(LeaderSeen(epoch, node, disk, epoch or as_of))

    def _on_own_leader_key(self, epoch: int, nonce: str, out: Output) -> None:
        """Handle an etcd leader key that names this replica: confirm the win, or delete the key.

        See rule E3 in docs/protocol.md.
        """
        attempt = self._campaigns.take_winner(nonce)
        if attempt is not None:
            deadline_ms = max(attempt.deadline_ms, self._now_ms + self._campaign_ms)
            self._wins[epoch] = _Win(attempt, deadline_ms, self._now_ms)
        elif epoch != self._held and epoch not in self._wins and epoch not in self._deleting:
            self._delete_leader_key(epoch, out)

    # --- Results ------------------------------------------------------------------------------

    def _on_response(self, answer: Answered, out: Output) -> None:
        """Route an etcd response to the campaign, change or resignation that requested it."""
        request, seen = answer.request, answer.seen
        if isinstance(request, Resign):
            self._deleting.pop(request.epoch, None)
        self._on_etcd_state(seen, out)  # this finds a win, or that one is over
        match request:
            case PutLeader(record) | ReadBack(PutLeader(record)):
                self._campaigns.on_response(record.nonce, seen, out)
            case ChangeConfiguration() as change:
                self._changes.on_response(change, answer.succeeded, seen, self._now_ms, out)
            case ReadBack(ChangeConfiguration() as change):
                self._changes.on_response(change, False, seen, self._now_ms, out)
        self._on_confirmed(seen, out)  # every response is a linearizable read

    def _on_failure(self, failed: Unknown | NotDone, out: Output) -> None:
        """Schedule a retry or a read-back after a failed etcd request."""
        unknown = isinstance(failed, Unknown)
        again_ms = self._now_ms + self._retry_ms
        match failed.request:
            case PutLeader(record):
                self._campaigns.put_failed(record.nonce, unknown, failed.reason, self._now_ms, out)
            case ReadBack(PutLeader(record)):
                self._campaigns.read_failed(record.nonce, self._now_ms)
            case ChangeConfiguration() as change:
                if unknown:
                    self._changes.read_back(change, out)
                else:
                    self._changes.schedule_unknown(change, self._now_ms)
            case ReadBack(ChangeConfiguration() as change):
                self._changes.schedule_unknown(change, self._now_ms)
            case Confirm(_, epoch):
                if epoch in self._wins:
                    self._wins[epoch].read_at_ms = again_ms
            case Resign(epoch):
                if epoch in self._deleting:
                    self._deleting[epoch] = again_ms

    def _on_tick(self, out: Output) -> None:
        """Run the timeouts and retries that are due."""
        now_ms = self._now_ms
        self._changes.tick(now_ms, out)
        self._campaigns.tick(now_ms, out)
        for epoch, win in list(self._wins.items()):
            if now_ms >= win.deadline_ms:
                self._abandon_win(epoch, "the configuration could not be read in time", out)
        for epoch, at_ms in list(self._deleting.items()):
            if at_ms is not None and now_ms >= at_ms:
                self._delete_leader_key(epoch, out)
