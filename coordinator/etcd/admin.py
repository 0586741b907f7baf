"""A blocking client for etcd's membership and authentication APIs.

It uses gRPC because etcd's HTTP gateway rejects client certificates once authentication is on.
"""

import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple

import grpc
from aetcd import rpc

from coordinator.etcd.client import range_end
from coordinator.keyvalue import Refused, Unavailable
from coordinator.runtime.blocking_channel import BlockingChannel
from coordinator.tls.connections import Credentials

ROOT: Final = "root"
"""The name of etcd's administrative user and role."""

_OPTIONS: Final = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1))
_TRANSIENT: Final = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
)

_HEAD_START_S: Final = 0.3
"""How long the first endpoint has to answer before another is preferred."""

_POLL_S: Final = 0.005


class Grant(NamedTuple):
    """Access to one key or, if `key` ends with a slash, to all keys under it."""

    key: str
    write: bool = False


class MemberInfo(NamedTuple):
    """An entry of etcd's member list."""

    id: int
    started: bool
    is_learner: bool = False


class EtcdAdmin:
    """Sends each request to a member that answers, so that a hung one costs no timeout.

    Every method is idempotent, and raises `Unavailable` or `Refused`.
    """

    def __init__(
        self, endpoints: Sequence[str], tls: Credentials | None, timeout_s: float = 10.0
    ) -> None:
        self._endpoints = list(endpoints)
        self._tls = tls
        self._timeout_s = timeout_s
        self._is_ordered = len(endpoints) < 2

    def leader_term(self) -> int:
        """The Raft term if the responding member is etcd's leader; otherwise 0."""
        status = self._call(rpc.MaintenanceStub, "Status", rpc.StatusRequest())
        return int(status.raftTerm) if status.leader == status.header.member_id else 0

    def revision(self) -> int:
        """The revision of the responding member. It needs no quorum."""
        return int(self._call(rpc.MaintenanceStub, "Status", rpc.StatusRequest()).header.revision)

    def members(self, *, stale: bool = False) -> dict[str, MemberInfo]:
        """List the etcd members by peer address. A `stale` read needs no quorum."""
        request = rpc.MemberListRequest(linearizable=not stale)
        return {
            url.partition("//")[2]: MemberInfo(each.ID, bool(each.name), each.isLearner)
            for each in self._call(rpc.ClusterStub, "MemberList", request).members
            for url in each.peerURLs
        }

    def member(self, peers: str, *, stale: bool = False) -> MemberInfo | None:
        """Find the etcd member with this peer address, if any. A `stale` read needs no quorum."""
        return self.members(stale=stale).get(peers)

    def add_member(self, peers: str, *, as_learner: bool = False) -> None:
        """Add a member. etcd refuses unless all members have been connected for 5 s."""
        if self.member(peers) is None:
            url = f"{'https' if self._tls else 'http'}://{peers}"
            request = rpc.MemberAddRequest(peerURLs=[url], isLearner=as_learner)
            self._call(rpc.ClusterStub, "MemberAdd", request, done="already exist")

    def promote_member(self, peers: str) -> None:
        """Give a learner its vote. etcd refuses until it has caught up."""
        member = self.member(peers)
        if member is None or not member.started:
            raise Unavailable("it has not connected to etcd")
        if member.is_learner:
            self._call(rpc.ClusterStub, "MemberPromote", rpc.MemberPromoteRequest(ID=member.id))

    def remove_member(self, peers: str) -> None:
        """Remove a member. etcd refuses if the others would have no quorum."""
        if member := self.member(peers):
            request = rpc.MemberRemoveRequest(ID=member.id)
            self._call(rpc.ClusterStub, "MemberRemove", request, done="not found")

    def disarm_alarms(self) -> None:
        """Clear all alarms. If etcd was full, first free the responding member's unused space."""
        alarms = self._call(rpc.MaintenanceStub, "Alarm", rpc.AlarmRequest()).alarms
        # etcd refuses a compaction while it has the alarm CORRUPT, so that one goes first.
        for alarm in sorted(alarms, key=lambda alarm: alarm.alarm == rpc.NOSPACE):
            if alarm.alarm == rpc.NOSPACE:  # or the next write would raise it again
                compact = rpc.CompactionRequest(revision=self.revision(), physical=True)
                self._call(rpc.KVStub, "Compact", compact, done="compacted")
                self._call(rpc.MaintenanceStub, "Defragment", rpc.DefragmentRequest())
            action = rpc.AlarmRequest.DEACTIVATE
            request = rpc.AlarmRequest(action=action, memberID=alarm.memberID, alarm=alarm.alarm)
            self._call(rpc.MaintenanceStub, "Alarm", request)

    def auth_enabled(self) -> bool:
        """Whether etcd checks permissions."""
        return bool(self._call_auth("AuthStatus", rpc.AuthStatusRequest()).enabled)

    def enable_auth(self) -> None:
        """Turn on etcd's permission checks. The user `ROOT` must exist."""
        self._call_auth("AuthEnable", rpc.AuthEnableRequest())

    def add_role(self, role: str, grants: Iterable[Grant]) -> None:
        """Create a role if it is missing, and add `grants` to it."""
        self._call_auth("RoleAdd", rpc.AuthRoleAddRequest(name=role), done="already exists")
        held = self._call_auth("RoleGet", rpc.AuthRoleGetRequest(role=role)).perm
        for grant in grants:
            permission = rpc.Permission(
                permType=rpc.Permission.READWRITE if grant.write else rpc.Permission.READ,
                key=grant.key.encode(),
                range_end=range_end(grant.key) if grant.key.endswith("/") else b"",
            )
            if permission not in held:
                request = rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
                self._call_auth("RoleGrantPermission", request)

    def add_user(self, user: str, role: str) -> None:
        """Create a passwordless etcd user with `role`, for certificates with that common name."""
        request = rpc.AuthUserAddRequest(name=user, options=rpc.UserAddOptions(no_password=True))
        self._call_auth("UserAdd", request, done="already exists")
        self._call_auth("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role))

    def remove_user(self, user: str) -> None:
        """Delete an etcd user, if it exists."""
        self._call_auth("UserDelete", rpc.AuthUserDeleteRequest(name=user), done="not found")

    def _call_auth(self, method: str, request: Any, done: str = "") -> Any:
        """Call a method of etcd's authentication service."""
        return self._call(rpc.AuthStub, method, request, done)

    def _call(self, stub: Any, method: str, request: Any, done: str = "") -> Any:
        """Call an etcd method at the first endpoint that responds.

        Return None for an error whose message contains `done`.
        """
        if not self._is_ordered:
            self._order_endpoints()
        problems = []
        for endpoint in tuple(self._endpoints):
            try:
                with self._connect(endpoint) as channel:
                    return getattr(stub(channel), method)(request, timeout=self._timeout_s)
            except grpc.RpcError as problem:
                details = problem.details() or problem.code().name
                problems.append(f"etcd at {endpoint}: {details}")
                if problem.code() not in _TRANSIENT:
                    if done and done in details:
                        return None
                    raise Refused(problems[-1]) from problem
                self._endpoints.append(self._endpoints.pop(0))  # try it last from now on
        raise Unavailable("; ".join(problems) or "no etcd member to ask")

    def _order_endpoints(self) -> None:
        """Ask all members at once, and put those first that answer. Raises `Unavailable`."""
        with ExitStack() as channels:
            calls = {}
            for endpoint in self._endpoints:
                stub = rpc.MaintenanceStub(channels.enter_context(self._connect(endpoint)))
                calls[endpoint] = stub.Status.future(rpc.StatusRequest(), timeout=self._timeout_s)
            first, head_start_ends_at = calls[self._endpoints[0]], time.monotonic() + _HEAD_START_S
            while not (_has_leader(first) or all(call.done() for call in calls.values())):
                if time.monotonic() > head_start_ends_at and any(map(_answered, calls.values())):
                    break
                time.sleep(_POLL_S)
            if not any(map(_answered, calls.values())):
                problems = (f"etcd at {at}: {call.details()}" for at, call in calls.items())
                raise Unavailable("; ".join(problems))
            self._endpoints.sort(
                key=lambda at: (_has_leader(calls[at]), _answered(calls[at])), reverse=True
            )
        self._is_ordered = True

    def _connect(self, endpoint: str) -> closing[BlockingChannel]:
        credentials = self._tls.channel() if self._tls else None
        return closing(BlockingChannel(endpoint, credentials, _OPTIONS))


def _answered(call: Any) -> bool:
    """Whether a member has responded to a call, even if with a refusal."""
    return bool(call.done()) and call.code() not in _TRANSIENT


def _has_leader(status_call: Any) -> bool:
    """Whether a member has responded that it knows etcd's leader."""
    is_ok = status_call.done() and status_call.code() is grpc.StatusCode.OK
    return bool(is_ok and status_call.result().leader)
