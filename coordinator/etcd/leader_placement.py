"""Keeps etcd's leader out of the active site, so that a site failover waits for no etcd election.

The witness is the best place: etcd then keeps its leader whichever site fails. But every write of
the active site travels to etcd's leader and on to a follower, so a distant witness would slow each
election within the site. The standby's member leads in that case, and also if the witness has a
slow disk. If both have, the active site's own member leads.

The place is chosen once for each Raft term. Moves become rarer while they do not last, since a
member that keeps losing the leadership should not keep getting it back.

A move needs no `Status` call, which some versions reserve for `root`: every response names its
member and the term, and only the leader accepts `MoveLeader`. With authentication, current versions
reserve that call too, so the operator's commands make the move (deploy/operations/etcd_leader.py).
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import grpc.aio
from aetcd import rpc

from coordinator.etcd.endpoints import describe_error
from coordinator.etcd.member import Member
from coordinator.runtime.installation import doc_path
from coordinator.tls.connections import ClientCredentials

CHECK_INTERVAL_S: Final = 0.5
LONGEST_PAUSE_S: Final = 600.0
"""The pause after a move doubles up to this, and starts anew after twice as long without one."""

DISTANT_S: Final = 0.015
"""A member is passed over if its round trip is this much longer than the shortest."""

_SAMPLES: Final = 5


class Candidate(NamedTuple):
    """An etcd member that could lead, with the round trip to it from the active site."""

    endpoint: str
    member_id: int
    round_trip_s: float


def choose_leader(candidates: Sequence[Candidate]) -> Candidate:
    """Return the first of the candidates that is not distant."""
    limit_s = min(each.round_trip_s for each in candidates) + DISTANT_S
    return next(each for each in candidates if each.round_trip_s <= limit_s)


class LeaderPlacement:
    """Moves the leader of Kessai's own etcd. Never use it on an etcd that the user operates.

    `endpoints` starts with the local member, and `key` is any that this process may read.
    `record` gets the kind and the description of an event.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        key: str,
        deadline_ms: int,
        tls: ClientCredentials | None,
        record: Callable[[str, str], None],
    ) -> None:
        self._members = {endpoint: Member(endpoint, tls) for endpoint in endpoints}
        self._local = endpoints[0]
        self._key = key.encode()
        self._deadline_s = deadline_ms / 1000
        self._record = record
        self._decided_for: tuple[int, tuple[str, ...], frozenset[str]] | None = None
        self._last_failure = ""

    async def run(
        self,
        list_wanted: Callable[[], tuple[str, ...]],
        list_slow: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        """Keep the leader at one of the endpoints from `list_wanted`, until cancelled."""
        loop = asyncio.get_running_loop()
        pause_s, moved_at_s = CHECK_INTERVAL_S, -math.inf
        try:
            while True:
                await asyncio.sleep(CHECK_INTERVAL_S)
                if await self.place(list_wanted, list_slow()):
                    if loop.time() - moved_at_s > 2 * LONGEST_PAUSE_S:
                        pause_s = CHECK_INTERVAL_S
                    pause_s, moved_at_s = min(2 * pause_s, LONGEST_PAUSE_S), loop.time()
                    await asyncio.sleep(pause_s)
        finally:
            await self.close()

    async def close(self) -> None:
        """Close the channels to all members."""
        await asyncio.gather(*(member.channel.close() for member in self._members.values()))

    async def place(
        self, list_wanted: Callable[[], tuple[str, ...]], slow: frozenset[str] = frozenset()
    ) -> bool:
        """Make a wanted member the leader, preferring the first; return whether etcd was asked.

        The endpoints in `slow` are avoided. Nothing moves unless the remaining ones, and the local
        member, are in contact with a quorum.
        """
        wanted = list_wanted()
        if not wanted or not self._members.keys() >= set(wanted):
            return False
        try:
            term = (await self._read(self._local, needs_quorum=True)).raft_term
            if self._decided_for == (term, wanted, slow):
                return False
            fit = self._avoid_slow(wanted, slow)
            await asyncio.gather(*(self._read(each, needs_quorum=True) for each in fit))
            target = choose_leader([await self._measure(each) for each in fit])
        except grpc.aio.AioRpcError:
            return False  # `status` reports a member that is down
        if list_wanted() != wanted:
            return False
        try:
            if await self._move_to(target):
                term += 1
                self._record("etcd-leader-moved", f"to the member at {target.endpoint}")
        except grpc.aio.AioRpcError as problem:
            why = f"{describe_error(problem)}; see {doc_path('etcd.md')}#where-etcds-leader-is"
            if problem.code() is grpc.StatusCode.PERMISSION_DENIED:
                self._decided_for = (term, wanted, slow)
                if advice := await self._advise_operator(target):
                    self._record("etcd-leader-not-moved", f"{advice}: {why}")
            elif why != self._last_failure:
                self._record("etcd-leader-not-moved", why)
            self._last_failure = why
        else:
            self._decided_for, self._last_failure = (term, wanted, slow), ""
        return True

    def _avoid_slow(self, wanted: tuple[str, ...], slow: frozenset[str]) -> Sequence[str]:
        """Return the wanted members with a fast disk, or else the local one if its disk is fast."""
        fast = [each for each in wanted if each not in slow]
        return fast or (wanted if self._local in slow else [self._local])

    async def _advise_operator(self, target: Candidate) -> str:
        """Say how to make a member the leader; empty if it reports that it leads."""
        maintenance = self._members[target.endpoint].maintenance
        try:
            status = await maintenance.Status(rpc.StatusRequest(), timeout=self._deadline_s)
        except grpc.aio.AioRpcError:
            return "cannot tell whether it is in place; `kessai up` moves it if it is not"
        return "" if status.leader == target.member_id else "run `kessai up` to place it"

    async def _measure(self, endpoint: str) -> Candidate:
        """Learn a member's id, and the shortest of a few round trips to it."""
        clock = asyncio.get_running_loop().time
        shortest_s = math.inf
        for _ in range(_SAMPLES):
            began_s = clock()
            header = await self._read(endpoint, needs_quorum=False)
            shortest_s = min(shortest_s, clock() - began_s)
        return Candidate(endpoint, header.member_id, shortest_s)

    async def _read(self, endpoint: str, *, needs_quorum: bool) -> Any:
        """Read from a member that has a leader, and return the response's header."""
        member = self._members[endpoint]
        member.renew()
        request = rpc.RangeRequest(key=self._key, count_only=True, serializable=not needs_quorum)
        reply = await member.kv.Range(request, timeout=self._deadline_s, metadata=member.metadata)
        return reply.header

    async def _move_to(self, target: Candidate) -> bool:
        """Ask each member to hand over to `target`; return whether the leader has changed."""
        request = rpc.MoveLeaderRequest(targetID=target.member_id)
        refusals = []
        for endpoint in dict.fromkeys((target.endpoint, *self._members)):
            member = self._members[endpoint]
            member.renew()
            try:
                await member.maintenance.MoveLeader(request, timeout=self._deadline_s)
            except grpc.aio.AioRpcError as problem:
                if problem.code() is not grpc.StatusCode.FAILED_PRECONDITION:  # "not leader"
                    raise
                refusals.append(problem)
            else:
                return endpoint != target.endpoint
        raise refusals[-1]
