"""One replica's leader election, as a state machine without I/O.

`Campaigns` acquires the leader key, `ConfigurationChanges` writes a leader's configuration changes,
and `Election` drives both with etcd's responses and watch events.
"""

from __future__ import annotations

import msgspec

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election_messages import (
    Campaign,
    CampaignLost,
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
from coordinator.records import LeaderRecord
from coordinator.transactions import (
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


class Attempt(msgspec.Struct):
    """One attempt to acquire the leader key, with its retry state.

    While awaited, it has a request in flight or is waiting for `retry_at_ms` or a lease.
    """

    name: str
    put: PutLeader
    give_up_ms: int
    retry_at_ms: int | None = None
    under_way: bool = False
    read_next: bool = False  # an outcome is unknown: read back before sending again
    unknown: bool = False  # a copy of the transaction may still arrive
    reported: bool = False  # CampaignLost was emitted
    trouble: str = "there is no lease"


class Campaigns:
    """Tracks this process's attempts to acquire the leader key (E2).

    Attempts with an unknown outcome are kept (E3), but the replica awaits only the newest. Each
    writes `record` with a nonce built from `life` and the attempt's name.
    """

    def __init__(self, record: LeaderRecord, life: str, *, campaign_ms: int, retry_ms: int) -> None:
        self._record = record
        self._life = life
        self._campaign_ms = campaign_ms
        self._retry_ms = retry_ms
        self._lease = 0
        self._able: dict[str, Attempt] = {}  # by nonce; all that can still win
        self._awaited: Attempt | None = None

    @property
    def wake_ms(self) -> int | None:
        """When `tick` is next due, if at all."""
        if self._awaited is None:
            return None
        retry_at_ms = self._awaited.retry_at_ms
        give_up_ms = self._awaited.give_up_ms
        return give_up_ms if retry_at_ms is None else min(retry_at_ms, give_up_ms)

    def ask(self, asked: Campaign, now_ms: int, out: Output) -> None:
        """Start a campaign, superseding any earlier one."""
        if self._awaited is not None:
            self.lose(self._awaited, "superseded by a newer campaign", out)
        record = msgspec.structs.replace(self._record, nonce=f"{self._life}.{asked.attempt}")
        put = PutLeader(record, asked.suspected, asked.configuration_revision, self._lease)
        attempt = Attempt(asked.attempt, put, now_ms + self._campaign_ms)
        self._able[record.nonce] = self._awaited = attempt
        self._send(attempt, out)

    def lease_granted(self, lease: int, out: Output) -> None:
        """Attach later attempts to `lease`."""
        self._lease = lease
        if self._awaited is not None and not self._awaited.under_way:
            self._send(self._awaited, out)

    def lease_lost(self, lease: int) -> None:
        """Forget attempts that can no longer win because their lease expired."""
        if lease == self._lease:
            self._lease = 0
        for attempt in list(self._able.values()):
            if attempt is not self._awaited and not attempt.under_way:
                del self._able[attempt.put.record.nonce]

    def take_winner(self, nonce: str) -> Attempt | None:
        """Remove and return the attempt with this nonce, if any."""
        attempt = self._able.pop(nonce, None)
        if attempt is self._awaited:
            self._awaited = None
        return attempt

    def answered(self, nonce: str, seen: EtcdState, out: Output) -> None:
        """The transaction, or a read after it, showed `seen`, which was not a win."""
        attempt = self._able.get(nonce)
        if attempt is None:
            return
        attempt.under_way = attempt.read_next = False
        if attempt is not self._awaited:
            self._forget(attempt)
        elif seen.configuration_revision != attempt.put.configuration_revision:
            self.lose(attempt, f"the configuration is at {seen.configuration_revision}", out)
        elif seen.epoch not in (0, attempt.put.suspected):
            holder = seen.leader.node if seen.leader else "an unreadable leader record"
            self.lose(attempt, f"{holder} leads, epoch {seen.epoch}", out)
        else:
            # The guard holds: the key is as it was, or has gone since it was suspected (E2a).
            attempt.put = msgspec.structs.replace(attempt.put, suspected=seen.epoch)
            self._send(attempt, out)

    def put_failed(self, nonce: str, unknown: bool, reason: str, now_ms: int, out: Output) -> None:
        """Handle a failed transaction; `unknown` means that it may still commit."""
        attempt = self._able.get(nonce)
        if attempt is None:
            return
        attempt.under_way = False
        attempt.trouble = reason
        attempt.unknown = attempt.unknown or unknown
        if attempt is not self._awaited:
            self._forget(attempt)  # the watch shows a late win
        elif unknown:
            attempt.read_next = True
            self._send(attempt, out)
        else:
            attempt.retry_at_ms = now_ms + self._retry_ms

    def read_failed(self, nonce: str, now_ms: int) -> None:
        """Schedule a retry of the read."""
        attempt = self._able.get(nonce)
        if attempt is not None:
            attempt.under_way = False
            attempt.retry_at_ms = now_ms + self._retry_ms

    def tick(self, now_ms: int, out: Output) -> None:
        """Give up, or try again, when it is time to."""
        attempt = self._awaited
        if attempt is None:
            return
        if now_ms >= attempt.give_up_ms:
            self.lose(attempt, f"campaign timed out: {attempt.trouble}", out)
        elif attempt.retry_at_ms is not None and now_ms >= attempt.retry_at_ms:
            self._send(attempt, out)

    def lose(self, attempt: Attempt, reason: str, out: Output) -> None:
        """Tell the replica, once, that it did not get the key (in time)."""
        if attempt is self._awaited:
            self._awaited = None
        self._forget(attempt)
        if not attempt.reported:
            attempt.reported = True
            out.events.append(CampaignLost(attempt.name, reason))

    def _forget(self, attempt: Attempt) -> None:
        """Drop the nonce, unless a copy of its transaction may still arrive and win (E3)."""
        if not (attempt.unknown or attempt.under_way):
            self._able.pop(attempt.put.record.nonce, None)

    def _send(self, attempt: Attempt, out: Output) -> None:
        """Send the transaction, or the read that must come before it is sent again."""
        attempt.retry_at_ms = None
        if not self._lease:
            attempt.trouble = "there is no lease"
            return  # lease_granted sends it
        attempt.put = msgspec.structs.replace(attempt.put, lease=self._lease)
        attempt.under_way = True
        out.requests.append(ReadBack(attempt.put) if attempt.read_next else attempt.put)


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
        """When `tick` is next due, if at all."""
        return min(self._unknown_at_ms.values(), default=None)

    def ask(self, request: ChangeConfiguration, out: Output) -> None:
        """Send or resend a change."""
        self._open[request.change] = request
        self._unknown_at_ms.pop(request.change, None)
        out.requests.append(request)

    def answered(
        self,
        request: ChangeConfiguration,
        succeeded: bool,
        seen: EtcdState,
        now_ms: int,
        out: Output,
    ) -> None:
        """The transaction, or a read after it, has shown what etcd holds."""
        if request.change not in self._open:
            return
        revision = seen.configuration_revision
        made = revision > request.revision and seen.configuration == request.configuration
        if succeeded:
            self._settle(GuardPassed(request.change, seen.revision), out)
        elif made and (request.switches or seen.epoch == request.epoch):
            # A switchover deletes the leader key, so the epoch cannot confirm it. The target
            # configuration does, whichever process wrote it (E5).
            self._settle(GuardPassed(request.change, revision), out)
        elif seen.epoch == request.epoch and revision == request.revision:
            self.unheard(request, now_ms)
        else:
            self._settle(GuardFailed(request.change), out)

    def seen(self, epoch: int, revision: int, configuration: Configuration, out: Output) -> None:
        """Complete any change that etcd shows as applied while the leader key was at its epoch."""
        for request in list(self._open.values()):
            ours = request.epoch == epoch and not request.switches
            if ours and revision > request.revision and configuration == request.configuration:
                self._settle(GuardPassed(request.change, revision), out)

    def unknown(self, request: ChangeConfiguration, out: Output) -> None:
        """The transaction's outcome is not known: read back."""
        if request.change in self._open:
            out.requests.append(ReadBack(request))

    def unheard(self, request: ChangeConfiguration, now_ms: int) -> None:
        """Schedule `GuardUnknown`, so that the replica retries."""
        if request.change in self._open:
            self._unknown_at_ms[request.change] = now_ms + self._retry_ms

    def tick(self, now_ms: int, out: Output) -> None:
        """Emit the `GuardUnknown` events that are due."""
        for number, at_ms in list(self._unknown_at_ms.items()):
            if now_ms >= at_ms:
                self._settle(GuardUnknown(number), out)

    def _settle(self, event: GuardPassed | GuardFailed | GuardUnknown, out: Output) -> None:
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
    give_up_ms: int
    retry_at_ms: int | None = None


class Election:
    """The leader election state machine of one replica process.

    `life` is a random incarnation id that makes nonces unique. A campaign completes within
    `campaign_ms`, or twice that after a last-moment win. Failed requests are retried every
    `retry_ms`.
    """

    def __init__(
        self,
        me: ReplicaId,
        site: str,
        endpoint: str,
        life: str,
        *,
        campaign_ms: int,
        retry_ms: int,
    ) -> None:
        self._me = me
        self._campaigns = Campaigns(
            LeaderRecord(me.node, me.disk, site, endpoint, nonce=""),
            life,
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
        """When the next `Ticked` is due, if at all."""
        times = [self._campaigns.wake_ms, self._changes.wake_ms, *self._deleting.values()]
        for win in self._wins.values():
            times += [win.retry_at_ms, win.give_up_ms]
        return min((time for time in times if time is not None), default=None)

    def step(self, said: Input, now_ms: int) -> Output:
        """One input, one output. `now_ms` never goes back."""
        self._now_ms = now_ms
        out = Output()
        match said:
            case EtcdState():
                self._see(said, out)
            case LeaderChanged(revision, epoch, leader):
                self._see_leader(revision, epoch, leader, out)
            case ConfigurationSeen(configuration, revision):
                self._see_configuration(revision, configuration, out)
            case LeaseGranted(lease):
                self._campaigns.lease_granted(lease, out)
            case LeaseLost(lease):
                self._campaigns.lease_lost(lease)
            case Campaign():
                self._campaigns.ask(said, now_ms, out)
            case Resign(epoch):
                self._delete(epoch, out)
            case ChangeConfiguration():
                self._changes.ask(said, out)
            case Answered():
                self._on_answer(said, out)
            case Unknown() | NotDone():
                self._on_failure(said, out)
            case Ticked():
                self._on_tick(out)
        return out

    # --- Having won (T3) ----------------------------------------------------------------------

    def _on_confirmed(self, epoch: int, out: Output) -> None:
        win = self._wins.get(epoch)
        if win is None:
            return  # it is over already
        if self.configuration is None or self._me not in self.configuration.active_set:
            self._renounce(epoch, "not in the active site's in-sync set", out)
            return
        del self._wins[epoch]
        self._held = epoch
        out.events.append(
            Won(win.attempt.name, self._held, self.configuration, self.configuration_revision)
        )
        out.events.append(LeaderSeen(self._held, self._me.node, self._me.disk, self._held))

    def _renounce(self, epoch: int, reason: str, out: Output) -> None:
        self._campaigns.lose(self._wins.pop(epoch).attempt, reason, out)
        self._delete(epoch, out)

    def _delete(self, epoch: int, out: Output) -> None:
        if epoch == self._held:
            self._held = 0
        self._deleting[epoch] = None
        out.requests.append(Resign(epoch))

    # --- What etcd holds ----------------------------------------------------------------------

    def _see(self, seen: EtcdState, out: Output) -> None:
        self._see_leader(seen.revision, seen.epoch, seen.leader, out)
        if seen.configuration is not None:
            self._see_configuration(seen.configuration_revision, seen.configuration, out)

    def _see_configuration(self, revision: int, configuration: Configuration, out: Output) -> None:
        if revision > self.configuration_revision:
            self.configuration, self.configuration_revision = configuration, revision
            out.events.append(ConfigurationSeen(configuration, revision))
            # Of the leader key all is known up to this revision: the watch keeps etcd's order, and
            # a read shows both as they were together.
            self._changes.seen(self.epoch, revision, configuration, out)

    def _see_leader(self, as_of: int, epoch: int, leader: LeaderRecord | None, out: Output) -> None:
        if as_of <= self._leader_as_of:
            return
        changed = epoch != self.epoch or self._leader_as_of < 0
        self._leader_as_of, self.epoch = as_of, epoch
        for gone in [won for won in self._wins if won != epoch]:
            taken = self._wins.pop(gone).attempt
            self._campaigns.lose(taken, "lost the leader key before confirming it", out)
        if epoch != self._held:
            self._held = 0
        self._deleting = {e: at for e, at in self._deleting.items() if e == epoch or e > as_of}
        if leader is not None and leader.node == self._me.node:
            self._see_own(epoch, leader.nonce, out)
        if changed and epoch not in self._wins:
            node, disk = (leader.node, leader.disk) if leader else ("", "")
            out.events.append(LeaderSeen(epoch, node, disk, epoch or as_of))

    def _see_own(self, epoch: int, nonce: str, out: Output) -> None:
        """The key names this node: a win, known already, or to be deleted (E3)."""
        attempt = self._campaigns.take_winner(nonce)
        if attempt is not None:
            give_up_ms = max(attempt.give_up_ms, self._now_ms + self._campaign_ms)
            self._wins[epoch] = _Win(attempt, give_up_ms)
            out.requests.append(Confirm(nonce, epoch))
        elif epoch != self._held and epoch not in self._wins and epoch not in self._deleting:
            self._delete(epoch, out)

    # --- Results ------------------------------------------------------------------------------

    def _on_answer(self, answer: Answered, out: Output) -> None:
        request, seen = answer.request, answer.seen
        if isinstance(request, Resign):
            self._deleting.pop(request.epoch, None)
        self._see(seen, out)  # this finds a win, or that one is over
        match request:
            case PutLeader(record) | ReadBack(PutLeader(record)):
                self._campaigns.answered(record.nonce, seen, out)
            case ChangeConfiguration() as change:
                self._changes.answered(change, answer.succeeded, seen, self._now_ms, out)
            case ReadBack(ChangeConfiguration() as change):
                self._changes.answered(change, False, seen, self._now_ms, out)
            case Confirm(_, epoch):
                self._on_confirmed(epoch, out)

    def _on_failure(self, failed: Unknown | NotDone, out: Output) -> None:
        unknown = isinstance(failed, Unknown)
        again_ms = self._now_ms + self._retry_ms
        match failed.request:
            case PutLeader(record):
                self._campaigns.put_failed(record.nonce, unknown, failed.reason, self._now_ms, out)
            case ReadBack(PutLeader(record)):
                self._campaigns.read_failed(record.nonce, self._now_ms)
            case ChangeConfiguration() as change:
                if unknown:
                    self._changes.unknown(change, out)
                else:
                    self._changes.unheard(change, self._now_ms)
            case ReadBack(ChangeConfiguration() as change):
                self._changes.unheard(change, self._now_ms)
            case Confirm(_, epoch):
                if epoch in self._wins:
                    self._wins[epoch].retry_at_ms = again_ms
            case Resign(epoch):
                if epoch in self._deleting:
                    self._deleting[epoch] = again_ms

    def _on_tick(self, out: Output) -> None:
        now_ms = self._now_ms
        self._changes.tick(now_ms, out)
        self._campaigns.tick(now_ms, out)
        for epoch, win in list(self._wins.items()):
            if now_ms >= win.give_up_ms:
                self._renounce(epoch, "the configuration could not be read in time", out)
            elif win.retry_at_ms is not None and now_ms >= win.retry_at_ms:
                win.retry_at_ms = None
                out.requests.append(Confirm(win.attempt.put.record.nonce, epoch))
        for epoch, at_ms in list(self._deleting.items()):
            if at_ms is not None and now_ms >= at_ms:
                self._delete(epoch, out)
