"""A process's attempts to acquire the leader key, driven by `state_machine`. No I/O."""

import msgspec

from coordinator.election.messages import Campaign, CampaignLost
from coordinator.election.transactions import EtcdState, Output, PutLeader, ReadBack
from coordinator.records import LeaderRecord


class Attempt(msgspec.Struct):
    """One attempt to acquire the leader key, with its retry state.

    While awaited, it has a request in flight or is waiting for `retry_at_ms` or a lease.
    """

    name: str
    put: PutLeader
    deadline_ms: int
    retry_at_ms: int | None = None
    in_flight: bool = False
    read_next: bool = False  # an outcome is unknown: read back before sending again
    unknown: bool = False  # a copy of the transaction may still arrive
    reported: bool = False  # CampaignLost was emitted
    last_error: str = "there is no lease"


class Campaigns:
    """Tracks this process's attempts to acquire the leader key (E2).

    Attempts with an unknown outcome are kept (E3), but the replica awaits only the newest. Each
    writes `record` with a nonce built from `incarnation` and the attempt's name.
    """

    def __init__(
        self, record: LeaderRecord, incarnation: str, *, campaign_ms: int, retry_ms: int
    ) -> None:
        self._record = record
        self._incarnation = incarnation
        self._campaign_ms = campaign_ms
        self._retry_ms = retry_ms
        self._lease = 0
        self._pending: dict[str, Attempt] = {}  # by nonce; all that can still win
        self._awaited: Attempt | None = None

    @property
    def wake_ms(self) -> int | None:
        """Return the time of the campaign's next retry or timeout, or None without a campaign."""
        if self._awaited is None:
            return None
        retry_at_ms = self._awaited.retry_at_ms
        deadline_ms = self._awaited.deadline_ms
        return deadline_ms if retry_at_ms is None else min(retry_at_ms, deadline_ms)

    def start(self, request: Campaign, now_ms: int, out: Output) -> None:
        """Start a campaign for the leader key in etcd, superseding any earlier campaign."""
        if self._awaited is not None:
            self.report_lost(self._awaited, "superseded by a newer campaign", out)
        record = msgspec.structs.replace(
            self._record, nonce=f"{self._incarnation}.{request.attempt}"
        )
        put = PutLeader(record, request.suspected, request.configuration_revision, self._lease)
        attempt = Attempt(request.attempt, put, now_ms + self._campaign_ms)
        self._pending[record.nonce] = self._awaited = attempt
        self._send(attempt, out)

    def lease_granted(self, lease: int, out: Output) -> None:
        """Use the new etcd lease for campaigns, and send the campaign that is waiting, if any."""
        self._lease = lease
        if self._awaited is not None and not self._awaited.in_flight:
            self._send(self._awaited, out)

    def lease_lost(self, lease: int) -> None:
        """Forget the campaign attempts that can no longer win because their lease expired."""
        if lease == self._lease:
            self._lease = 0
        for attempt in list(self._pending.values()):
            if attempt is not self._awaited and not attempt.in_flight:
                del self._pending[attempt.put.record.nonce]

    def take_winner(self, nonce: str) -> Attempt | None:
        """Remove and return our pending election attempt with this unique id, or None.

        The caller found that id (`nonce`) in etcd's leader key, so the attempt has won.
        """
        attempt = self._pending.pop(nonce, None)
        if attempt is self._awaited:
            self._awaited = None
        return attempt

    def on_response(self, nonce: str, seen: EtcdState, out: Output) -> None:
        """Retry an election attempt that has not won, or report it lost if etcd has moved on."""
        attempt = self._pending.get(nonce)
        if attempt is None:
            return
        attempt.in_flight = attempt.read_next = False
        if attempt is not self._awaited:
            self._forget(attempt)
        elif seen.configuration_revision != attempt.put.configuration_revision:
            self.report_lost(attempt, f"the configuration is at {seen.configuration_revision}", out)
        elif seen.epoch not in (0, attempt.put.suspected):
            holder = seen.leader.node if seen.leader else "an unreadable leader record"
            self.report_lost(attempt, f"{holder} leads, epoch {seen.epoch}", out)
        else:
            # The guard holds: the key is as it was, or has gone since it was suspected (E2a).
            attempt.put = msgspec.structs.replace(attempt.put, suspected=seen.epoch)
            self._send(attempt, out)

    def put_failed(self, nonce: str, unknown: bool, reason: str, now_ms: int, out: Output) -> None:
        """Retry an election attempt after its etcd write of the leader key has failed.

        If `unknown`, the write may still commit, so the key is read first.
        """
        attempt = self._pending.get(nonce)
        if attempt is None:
            return
        attempt.in_flight = False
        attempt.last_error = reason
        attempt.unknown = attempt.unknown or unknown
        if attempt is not self._awaited:
            self._forget(attempt)  # the watch shows a late win
        elif unknown:
            attempt.read_next = True
            self._send(attempt, out)
        else:
            attempt.retry_at_ms = now_ms + self._retry_ms

    def read_failed(self, nonce: str, now_ms: int) -> None:
        """Schedule a retry after a campaign's etcd read has failed."""
        attempt = self._pending.get(nonce)
        if attempt is not None:
            attempt.in_flight = False
            attempt.retry_at_ms = now_ms + self._retry_ms

    def tick(self, now_ms: int, out: Output) -> None:
        """Time out or retry the current campaign when that is due."""
        attempt = self._awaited
        if attempt is None:
            return
        if now_ms >= attempt.deadline_ms:
            self.report_lost(attempt, f"campaign timed out: {attempt.last_error}", out)
        elif attempt.retry_at_ms is not None and now_ms >= attempt.retry_at_ms:
            self._send(attempt, out)

    def report_lost(self, attempt: Attempt, reason: str, out: Output) -> None:
        """Emit `CampaignLost` for this attempt, at most once."""
        if attempt is self._awaited:
            self._awaited = None
        self._forget(attempt)
        if not attempt.reported:
            attempt.reported = True
            out.events.append(CampaignLost(attempt.name, reason))

    def _forget(self, attempt: Attempt) -> None:
        """Stop tracking an election attempt, unless its etcd write may still succeed (E3)."""
        if not (attempt.unknown or attempt.in_flight):
            self._pending.pop(attempt.put.record.nonce, None)

    def _send(self, attempt: Attempt, out: Output) -> None:
        """Queue the etcd request that tries to make this node leader, if it has a lease.

        If `attempt.read_next` is set, queue a read of the previous try's outcome instead.
        """
        attempt.retry_at_ms = None
        if not self._lease:
            attempt.last_error = "there is no lease"
            return  # lease_granted sends it
        attempt.put = msgspec.structs.replace(attempt.put, lease=self._lease)
        attempt.in_flight = True
        out.requests.append(ReadBack(attempt.put) if attempt.read_next else attempt.put)
