"""The etcd v3 client over grpc.aio. Administration is in `admin`.

There is one channel per endpoint (`member`). Every call has a deadline and goes to a recently
responsive member (`endpoints`). If that member is down, times out or has no leader, all callers
move to another.

Errors distinguish a request that was never executed (`Unavailable`) from one that may have been
(`OutcomeUnknown`). A write that may have been executed is never retried.

A member of an etcd that has been replaced (`superseded`) counts as unhealthy.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import grpc.aio
from aetcd import rpc

from coordinator.etcd.credentials import EtcdCredentials
from coordinator.etcd.endpoints import STALE_LOGIN, MemberSelector, describe_error, to_request_error
from coordinator.etcd.external import ExternalEtcd
from coordinator.etcd.member import Member, RenewalStream, WatchStream
from coordinator.etcd.version import VERSION_MIN, is_supported_version
from coordinator.keyvalue import (
    Delete,
    EtcdRequestError,
    Get,
    KeyValue,
    Listing,
    Operation,
    Outcome,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    Unavailable,
    Unchanged,
    UnsupportedVersion,
)
from coordinator.superseded import is_superseded
from coordinator.tls.connections import ClientCredentials

HEALTH_KEY: Final = "/kessai"
"""Health checks read it linearizably, which only a member in contact with a quorum can do."""

_TRIES: Final = 2
"""Maximum attempts for a request that is safe to retry."""

_FULL_REPORT_INTERVAL_S: Final = 60.0

_HEDGE_FRACTION: Final = 1 / 8
"""The fraction of the deadline after which the other members are checked too."""


class EtcdClient:
    """An etcd client that fails over between endpoints, starting with the first.

    `deadline_ms` bounds each request and, separately, the search for a healthy member. Create and
    use it on one running event loop. `external` sets a key prefix, and credentials that replace
    `tls`; `CertificateError` is raised if they are unusable.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        deadline_ms: int,
        tls: ClientCredentials | None = None,
        external: ExternalEtcd | None = None,
    ) -> None:
        if not endpoints:
            raise ValueError("an etcd cluster has at least one endpoint")
        self._namespace = ""
        self._login: EtcdCredentials | None = None
        if external is not None:
            own = EtcdCredentials(external)
            tls = own if external.ca_file else None
            self._namespace = external.prefix
            self._login = own if external.username else None
        self._members = [Member(endpoint, tls) for endpoint in endpoints]
        self._deadline_s = deadline_ms / 1000
        self._selector = MemberSelector(
            self._members, self._check_health, self._deadline_s * _HEDGE_FRACTION
        )
        self._is_external = external is not None
        self._highest_revision = 0
        self._next_full_report = 0.0
        self.on_full: Callable[[str], None] = lambda reason: None
        """Called when etcd rejects a request for lack of space, at most once a minute."""

    @property
    def endpoint(self) -> str:
        """The address of the etcd member in use."""
        return self._selector.in_use.endpoint

    def set_health_checks(self, enabled: bool) -> None:
        """Turn the continuous health checks of the etcd members on or off."""
        self._selector.set_health_checks(enabled)

    async def run_health_checks(self) -> None:
        """Health-check the etcd members until cancelled."""
        await self._selector.run_health_checks()

    async def close(self) -> None:
        """Stop searching for a healthy etcd member, and close the channels to all members."""
        await self._selector.close()
        await asyncio.gather(*(member.channel.close() for member in self._members))

    async def check_versions(self) -> None:
        """Raise `UnsupportedVersion` if a reachable member is too old.

        An unreachable member is checked on first use, and skipped if it is too old. A process calls
        this when it starts, so it also runs `find_superseded`.
        """

        async def check_if_reachable(member: Member) -> None:
            """Check one member's version if it is reachable."""
            if await member.connect(self._deadline_s / 3):
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await self._check_version(member)

        await asyncio.gather(
            self.find_superseded(self._deadline_s), *map(check_if_reachable, self._members)
        )

    def note_revision(self, revision: int) -> None:
        """Record that the cluster's etcd has reached `revision`, so as to avoid an earlier etcd."""
        if self._highest_revision and is_superseded(self._highest_revision, revision):
            self._selector.record_failure(self._selector.in_use)
        self._highest_revision = max(self._highest_revision, revision)

    async def find_superseded(self, within_s: float) -> tuple[str, ...]:
        """Compare the members' revisions, and return the endpoints of an earlier etcd (X7).

        The client avoids them from now on. Without this, a new client would trust the first member
        that is healthy. A member that does not respond within `within_s` is left out.
        """
        if self._is_external or len(self._members) == 1:
            return ()
        revisions: dict[Member, int] = {}
        # Serializable, because a member without a quorum also tells which etcd is the newest.
        read = rpc.RangeRequest(key=HEALTH_KEY.encode(), count_only=True, serializable=True)

        async def read_revision(member: Member) -> None:
            """Record one member's revision, if it responds."""
            with contextlib.suppress(grpc.aio.AioRpcError):
                response = await member.kv.Range(read, timeout=within_s)
                revisions[member] = int(response.header.revision)
                self.note_revision(revisions[member])

        await asyncio.gather(*map(read_revision, self._members))
        superseded = [
            member
            for member in self._members
            if member in revisions and is_superseded(revisions[member], self._highest_revision)
        ]
        for member in superseded:
            self._selector.record_failure(member)
        return tuple(member.endpoint for member in superseded)

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Send an etcd transaction that runs one of two operation lists, by key revisions.

        Run `then` atomically if all guards hold, else `otherwise`. It is sent at most once.
        """
        request = rpc.TxnRequest(
            compare=[
                rpc.Compare(
                    key=(self._namespace + guard.key).encode(),
                    target=rpc.Compare.MOD,
                    result=rpc.Compare.EQUAL,
                    mod_revision=guard.mod_revision,
                )
                for guard in guards
            ],
            success=[_encode_operation(operation, self._namespace) for operation in then],
            failure=[_encode_operation(operation, self._namespace) for operation in otherwise],
        )
        only_reads = all(isinstance(operation, Get) for operation in (*then, *otherwise))
        response = await self._call(lambda member: member.kv.Txn, request, repeat=only_reads)
        pairs = [
            _decode_pair(pair, self._namespace)
            for part in response.responses
            for pair in part.response_range.kvs
        ]
        return Outcome(
            succeeded=bool(response.succeeded),
            revision=int(response.header.revision),
            found={pair.key: pair for pair in pairs},
        )

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write a key to etcd unconditionally, and return the new revision."""
        request = rpc.PutRequest(key=(self._namespace + key).encode(), value=value, lease=lease)
        response = await self._call(lambda member: member.kv.Put, request, repeat=False)
        return int(response.header.revision)

    async def list(self, prefix: str) -> Listing:
        """Read all etcd keys and values under a prefix, with the revision of the read."""
        prefix = self._namespace + prefix
        request = rpc.RangeRequest(key=prefix.encode(), range_end=range_end(prefix))
        response = await self._call(lambda member: member.kv.Range, request, repeat=True)
        return Listing(
            revision=int(response.header.revision),
            pairs=tuple(_decode_pair(pair, self._namespace) for pair in response.kvs),
        )

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """Create a lease; return its id and TTL in seconds."""
        request = rpc.LeaseGrantRequest(TTL=ttl_s)
        response = await self._call(lambda member: member.lease.LeaseGrant, request, repeat=False)
        return int(response.ID), int(response.TTL)

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, which deletes its keys."""
        request = rpc.LeaseRevokeRequest(ID=lease)
        await self._call(lambda member: member.lease.LeaseRevoke, request, repeat=False)

    async def watch(self, prefix: str, start: int) -> WatchStream:
        """Open a stream of the changes to keys under `prefix`, from revision `start` on."""
        # Since 3.5.22, etcd ignores progress requests on a watch that starts at a future revision,
        # so an idle member would look dead. Start one revision early; the stream skips that one.
        first = start - 1 if start > 1 else start
        prefix = self._namespace + prefix
        create = rpc.WatchCreateRequest(
            key=prefix.encode(), range_end=range_end(prefix), start_revision=first
        )
        member = await self._selector.healthy_member()
        call = member.watch.Watch(metadata=member.metadata)
        stream = WatchStream(call, self._selector, member, start, self._namespace)
        try:
            await stream.open(create, self._deadline_s)
        except BaseException:
            stream.close()
            raise
        return stream

    async def open_renewals(self, lease: int) -> RenewalStream:
        """Open the keep-alive stream of `lease`."""
        member = await self._selector.healthy_member()
        call = member.lease.LeaseKeepAlive(metadata=member.metadata)
        return RenewalStream(call, self._selector, member, lease)

    async def _check_health(self, member: Member) -> None:
        """Health-check a member within the deadline. Raises `EtcdRequestError`."""
        member.renew()
        try:
            async with asyncio.timeout(self._deadline_s):
                if not await member.connect(self._deadline_s):
                    raise Unavailable(f"etcd at {member.endpoint}: connection failed")
                try:
                    await self._probe(member)
                except grpc.aio.AioRpcError as problem:
                    if not describe_error(problem).endswith(STALE_LOGIN):
                        raise
                    member.token = ()
                    await self._probe(member)
        except TimeoutError:
            raise Unavailable(f"etcd at {member.endpoint}: timed out") from None
        except grpc.aio.AioRpcError as problem:
            raise to_request_error(problem, member.endpoint) from problem

    async def _probe(self, member: Member) -> None:
        """Log in to the member if needed, check its version, and read.

        Raises `AioRpcError`, or `Unavailable` for a member of an earlier etcd.
        """
        if self._login is not None and not member.token:
            user, password = self._login.settings.username, self._login.password()
            login = rpc.AuthenticateRequest(name=user, password=password)
            response = await rpc.AuthStub(member.channel).Authenticate(login)
            member.token = (("token", response.token),)
        await self._check_version(member)
        read = rpc.RangeRequest(key=(self._namespace + HEALTH_KEY).encode(), count_only=True)
        # etcd confirms its quorum before it checks permissions.
        response = await _unless_denied(member.kv.Range(read, metadata=member.metadata))
        if response is None:
            return
        self.note_revision(int(response.header.revision))
        if is_superseded(int(response.header.revision), self._highest_revision):
            raise Unavailable(f"etcd at {member.endpoint} belongs to an etcd that was replaced")

    async def _check_version(self, member: Member) -> None:
        """Check the member's version once. Raises `UnsupportedVersion` or `AioRpcError`."""
        if member.refusal is not None:
            raise member.refusal
        if member.checked:
            return
        call = member.maintenance.Status(
            rpc.StatusRequest(), timeout=self._deadline_s, metadata=member.token
        )
        status = await _unless_denied(call)  # some later versions restrict it to root
        if status is not None and not is_supported_version(status.version):
            least = ".".join(map(str, VERSION_MIN))
            member.refusal = UnsupportedVersion(
                f"etcd at {member.endpoint} is version {status.version}: {least} or newer is needed"
            )
            raise member.refusal
        member.checked = True

    async def _call(self, method: Callable[[Member], Any], request: Any, *, repeat: bool) -> Any:
        """Send an RPC to a healthy etcd member, retrying on another member where that is safe.

        With `repeat`, a request whose outcome is unknown is also retried.
        """
        error: EtcdRequestError = Unavailable("no etcd member was asked")
        for _ in range(_TRIES):
            member = await self._selector.healthy_member()
            try:
                response = await method(member)(
                    request, timeout=self._deadline_s, metadata=member.metadata
                )
            except grpc.aio.AioRpcError as problem:
                error = to_request_error(problem, member.endpoint)
                if not isinstance(error, Unavailable | OutcomeUnknown):
                    raise error from problem
                if isinstance(error, QuotaExceeded):  # cluster-wide: no other member would help
                    self._report_full(error)
                else:
                    self._selector.record_failure(member)
                if isinstance(error, OutcomeUnknown) and not repeat:
                    raise error from problem
            else:
                self._selector.record_success(member)
                return response
        raise Unavailable(str(error)) from error

    def _report_full(self, problem: QuotaExceeded) -> None:
        """Report to the `on_full` callback that etcd is out of space, at most once a minute."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_full_report:
            self._next_full_report = now + _FULL_REPORT_INTERVAL_S
            self.on_full(str(problem))


async def _unless_denied(call: Awaitable[Any]) -> Any:
    """Await a gRPC call; return None if permission is denied, as it is to an unknown user."""
    try:
        return await call
    except grpc.aio.AioRpcError as problem:
        is_unknown_user = "user name not found" in (problem.details() or "")
        if problem.code() is not grpc.StatusCode.PERMISSION_DENIED and not is_unknown_user:
            raise
        return None


def range_end(prefix: str) -> bytes:
    """The first key after everything that starts with `prefix` (which never ends in 0xff)."""
    start = prefix.encode()
    return start[:-1] + bytes([start[-1] + 1])


def _decode_pair(pair: Any, namespace: str) -> KeyValue:
    """Convert a protobuf key-value pair, removing the namespace from its key."""
    return KeyValue(
        key=pair.key.decode(errors="replace").removeprefix(namespace),
        value=bytes(pair.value),
        mod_revision=int(pair.mod_revision),
        lease=int(pair.lease),
        create_revision=int(pair.create_revision),
    )


def _encode_operation(operation: Operation, namespace: str) -> Any:
    """Convert a transaction operation to protobuf, adding the namespace to its key."""
    key = (namespace + operation.key).encode()
    match operation:
        case Put(_, value, lease):
            return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
        case Delete():
            return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        case Get():
            return rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
