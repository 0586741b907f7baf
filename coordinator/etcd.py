"""The etcd v3 client over grpc.aio. Administration is in `coordinator.etcd_admin`.

There is one channel per endpoint. Every call has a deadline and goes to a recently responsive
member (`coordinator.etcd_endpoints`). If that member is down, times out or has no leader, all
callers move to another.

Errors distinguish a request that was never executed (`Unavailable`) from one that may have been
(`OutcomeUnknown`). A write that may have been executed is never retried.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import grpc.aio
from aetcd import rpc

from coordinator.etcd_credentials import EtcdCredentials
from coordinator.etcd_endpoints import STALE_LOGIN, MemberSelector, describe_error, failure
from coordinator.external_etcd import ExternalEtcd
from coordinator.keyvalue import (
    Changed,
    Compacted,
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
from coordinator.tls import ClientCredentials, dial

_OPTIONS: Final = (
    ("grpc.min_reconnect_backoff_ms", 1000),
    # What was sent and not acknowledged for so long ends the connection (TCP's user timeout): left
    # to itself, TCP tries again only after as long as the network was away. Pings alone would do it
    # more slowly; etcd ends a connection that sends them oftener than every 5 s.
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.keepalive_time_ms", 10_000),
    # A listing is one message, bounded by etcd's quota. gRPC's default limit is 4 MiB.
    ("grpc.max_receive_message_length", -1),
)


class Member:
    """The gRPC channel and stubs for one etcd member.

    `checked` is set once its version is known to be supported, and `refusal` if it is not.
    """

    def __init__(self, endpoint: str, tls: ClientCredentials | None = None) -> None:
        self.endpoint = endpoint
        self._tls = tls
        self._open()
        self.checked = False
        self.token: tuple[tuple[str, str], ...] = ()
        self.refusal: UnsupportedVersion | None = None

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata of a request."""
        return (*_HAS_LEADER, *self.token)

    def _open(self) -> None:
        self._version = self._tls and self._tls.version
        self.channel = dial(self.endpoint, self._tls, _OPTIONS)
        self.kv: Any = rpc.KVStub(self.channel)
        self.lease: Any = rpc.LeaseStub(self.channel)
        self.watch: Any = rpc.WatchStub(self.channel)
        self.maintenance: Any = rpc.MaintenanceStub(self.channel)

    def renew(self) -> None:
        """Reopen the channel if our certificate has changed."""
        if self._tls is not None and self._tls.version != self._version:
            self._open()

    async def connect(self, within_s: float) -> bool:
        """Wait for the channel to be ready; return False on timeout or a refused connection.

        A failure here proves that nothing was sent, which no status code does.
        """
        try:
            async with asyncio.timeout(within_s):
                state = self.channel.get_state(try_to_connect=True)
                while state is not grpc.ChannelConnectivity.READY:
                    if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                        return False
                    await self.channel.wait_for_state_change(state)
                    state = self.channel.get_state(try_to_connect=True)
        except TimeoutError:
            return False
        return True


class Stream:
    """A bidirectional etcd stream that ends when the client moves to another member."""

    def __init__(self, call: Any, finder: MemberSelector[Member], member: Member) -> None:
        self._call = call
        self._finder = finder
        self._member = member
        self._left = finder.left

    async def _answer(self, work: Awaitable[Any], within_s: float) -> Any:
        """Await one write or read, as long as its member is in use. Names what goes wrong."""
        task = asyncio.ensure_future(work)
        try:
            await self._wait(task, within_s)
            if not task.done():
                raise self._lost("timed out")
            answer = task.result()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as problem:
            raise self._lost(describe_error(problem)) from problem
        finally:
            task.cancel()
        if answer is grpc.aio.EOF:
            raise self._lost("closed the stream")
        return answer

    async def _wait(self, task: asyncio.Future[Any], within_s: float) -> None:
        """Wait for `task`, `within_s` seconds at most, as long as its member is in use."""
        await asyncio.wait(
            {task, self._left}, timeout=within_s, return_when=asyncio.FIRST_COMPLETED
        )
        if self._left.done() and not task.done():
            raise Unavailable(f"etcd at {self._member.endpoint}: switched to another member")

    def _lost(self, why: str) -> Unavailable:
        self._finder.doubt(self._member)
        return Unavailable(f"etcd at {self._member.endpoint}: {why}")

    def close(self) -> None:
        """Cancel the call."""
        self._call.cancel()


class WatchStream(Stream):
    """An etcd watch stream that delivers events from revision `start` on."""

    def __init__(
        self, call: Any, finder: MemberSelector[Member], member: Member, start: int, namespace: str
    ) -> None:
        super().__init__(call, finder, member)
        self._start = start
        self._namespace = namespace
        self._reading: asyncio.Task[Any] | None = None

    async def open(self, create: Any, within_s: float) -> None:
        """Send the request for the watch. Raises `Unavailable`."""
        await self._answer(self._call.write(rpc.WatchRequest(create_request=create)), within_s)

    async def ask_progress(self, within_s: float) -> None:
        asked = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
        await self._answer(self._call.write(asked), within_s)

    async def read(self, within_s: float) -> tuple[Changed, ...] | None:
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._call.read())
        await self._wait(self._reading, within_s)
        if not self._reading.done():
            return None
        reading, self._reading = self._reading, None
        answer = await self._answer(reading, within_s)
        self._finder.heard(self._member)
        if answer.compact_revision:
            raise Compacted(f"compacted up to {answer.compact_revision}")
        if answer.canceled:
            raise self._lost(answer.cancel_reason)
        return tuple(
            Changed(
                key=event.kv.key.decode(errors="replace").removeprefix(self._namespace),
                value=None if event.type else bytes(event.kv.value),
                mod_revision=int(event.kv.mod_revision),
            )
            for event in answer.events
            if event.kv.mod_revision >= self._start
        )

    def silent(self) -> None:
        self._finder.doubt(self._member)

    def close(self) -> None:
        super().close()
        if self._reading is not None:
            self._reading.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._reading.cancel()


class RenewalStream(Stream):
    """The keep-alive stream of one etcd lease."""

    def __init__(
        self, call: Any, finder: MemberSelector[Member], member: Member, lease: int
    ) -> None:
        super().__init__(call, finder, member)
        self._renewal = rpc.LeaseKeepAliveRequest(ID=lease)

    async def renew(self, within_s: float) -> int:
        """Return the new TTL in seconds, 0 or less if expired. Raises `Unavailable`."""
        await self._answer(self._call.write(self._renewal), within_s)
        answer = await self._answer(self._call.read(), within_s)
        self._finder.heard(self._member)
        return int(answer.TTL)


VERSION_MIN: Final = (3, 5, 16)
"""Older members revoke leases they should not, or lose data (etcd#15247; docs/decisions)."""

_HAS_LEADER: Final = (("hasleader", "true"),)
"""Makes a member without a leader reject the request before executing it."""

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
        self._finder = MemberSelector(self._members, self._look, self._deadline_s * _HEDGE_FRACTION)
        self._next_full_report = 0.0
        self.on_full: Callable[[str], None] = lambda reason: None
        """Called when etcd rejects a request for lack of space, at most once a minute."""

    @property
    def endpoint(self) -> str:
        return self._finder.in_use.endpoint

    def watch_closely(self, closely: bool) -> None:
        self._finder.watch_closely(closely)

    async def tend(self) -> None:
        await self._finder.tend()

    async def close(self) -> None:
        await self._finder.close()
        await asyncio.gather(*(member.channel.close() for member in self._members))

    async def check_versions(self) -> None:
        """Raise `UnsupportedVersion` if a reachable member is too old.

        An unreachable member is checked on first use, and skipped if it is too old.
        """

        async def ask(member: Member) -> None:
            if await member.connect(self._deadline_s / 3):
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await self._check(member)

        await asyncio.gather(*(ask(member) for member in self._members))

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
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
            success=[_operation(operation, self._namespace) for operation in then],
            failure=[_operation(operation, self._namespace) for operation in otherwise],
        )
        only_reads = all(isinstance(operation, Get) for operation in (*then, *otherwise))
        answer = await self._ask(lambda member: member.kv.Txn, request, repeat=only_reads)
        pairs = [
            _pair(pair, self._namespace)
            for part in answer.responses
            for pair in part.response_range.kvs
        ]
        return Outcome(
            succeeded=bool(answer.succeeded),
            revision=int(answer.header.revision),
            found={pair.key: pair for pair in pairs},
        )

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        request = rpc.PutRequest(key=(self._namespace + key).encode(), value=value, lease=lease)
        answer = await self._ask(lambda member: member.kv.Put, request, repeat=False)
        return int(answer.header.revision)

    async def list(self, prefix: str) -> Listing:
        prefix = self._namespace + prefix
        request = rpc.RangeRequest(key=prefix.encode(), range_end=range_end(prefix))
        answer = await self._ask(lambda member: member.kv.Range, request, repeat=True)
        return Listing(
            revision=int(answer.header.revision),
            pairs=tuple(_pair(pair, self._namespace) for pair in answer.kvs),
        )

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        request = rpc.LeaseGrantRequest(TTL=ttl_s)
        answer = await self._ask(lambda member: member.lease.LeaseGrant, request, repeat=False)
        return int(answer.ID), int(answer.TTL)

    async def revoke(self, lease: int) -> None:
        request = rpc.LeaseRevokeRequest(ID=lease)
        await self._ask(lambda member: member.lease.LeaseRevoke, request, repeat=False)

    async def watch(self, prefix: str, start: int) -> WatchStream:
        # Since 3.5.22, etcd ignores progress requests on a watch that starts at a future revision,
        # so an idle member would look dead. Start one revision early; the stream skips that one.
        first = start - 1 if start > 1 else start
        prefix = self._namespace + prefix
        create = rpc.WatchCreateRequest(
            key=prefix.encode(), range_end=range_end(prefix), start_revision=first
        )
        member = await self._finder.serving()
        call = member.watch.Watch(metadata=member.metadata)
        stream = WatchStream(call, self._finder, member, start, self._namespace)
        try:
            await stream.open(create, self._deadline_s)
        except BaseException:
            stream.close()
            raise
        return stream

    async def renewals(self, lease: int) -> RenewalStream:
        member = await self._finder.serving()
        call = member.lease.LeaseKeepAlive(metadata=member.metadata)
        return RenewalStream(call, self._finder, member, lease)

    async def _look(self, member: Member) -> None:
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
            raise failure(problem, member.endpoint) from problem

    async def _probe(self, member: Member) -> None:
        """Log in if necessary, check the version and read. Raises `AioRpcError` too."""
        if self._login is not None and not member.token:
            user, password = self._login.settings.username, self._login.password()
            login = rpc.AuthenticateRequest(name=user, password=password)
            answer = await rpc.AuthStub(member.channel).Authenticate(login)
            member.token = (("token", answer.token),)
        await self._check(member)
        read = rpc.RangeRequest(key=(self._namespace + HEALTH_KEY).encode(), count_only=True)
        # etcd confirms its quorum before it checks permissions.
        await _unless_denied(member.kv.Range(read, metadata=member.metadata))

    async def _check(self, member: Member) -> None:
        """Ask for the version, once. Raises `UnsupportedVersion`, or `AioRpcError`."""
        if member.refusal is not None:
            raise member.refusal
        if member.checked:
            return
        call = member.maintenance.Status(
            rpc.StatusRequest(), timeout=self._deadline_s, metadata=member.token
        )
        status = await _unless_denied(call)  # some later versions restrict it to root
        if status is not None and not _new_enough(status.version):
            least = ".".join(map(str, VERSION_MIN))
            member.refusal = UnsupportedVersion(
                f"etcd at {member.endpoint} is version {status.version}: {least} or newer is needed"
            )
            raise member.refusal
        member.checked = True

    async def _ask(self, method: Callable[[Member], Any], request: Any, *, repeat: bool) -> Any:
        trouble: EtcdRequestError = Unavailable("no etcd member was asked")
        for _ in range(_TRIES):
            member = await self._finder.serving()
            try:
                answer = await method(member)(
                    request, timeout=self._deadline_s, metadata=member.metadata
                )
            except grpc.aio.AioRpcError as problem:
                trouble = failure(problem, member.endpoint)
                if not isinstance(trouble, Unavailable | OutcomeUnknown):
                    raise trouble from problem
                if isinstance(trouble, QuotaExceeded):  # cluster-wide: no other member would help
                    self._report_full(trouble)
                else:
                    self._finder.doubt(member)
                if isinstance(trouble, OutcomeUnknown) and not repeat:
                    raise trouble from problem
            else:
                self._finder.heard(member)
                return answer
        raise Unavailable(str(trouble)) from trouble

    def _report_full(self, problem: QuotaExceeded) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._next_full_report:
            self._next_full_report = now + _FULL_REPORT_INTERVAL_S
            self.on_full(str(problem))


async def _unless_denied(call: Awaitable[Any]) -> Any:
    try:
        return await call
    except grpc.aio.AioRpcError as problem:
        if problem.code() is not grpc.StatusCode.PERMISSION_DENIED:
            raise
        return None


def _new_enough(text: str) -> bool:
    """A release candidate of the least version is not that version yet."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)(-(?:rc|alpha|beta))?", text)
    if match is None:
        return False
    version = (int(match[1]), int(match[2]), int(match[3]))
    return version > VERSION_MIN or (version == VERSION_MIN and match[4] is None)


def range_end(prefix: str) -> bytes:
    """The first key after everything that starts with `prefix` (which never ends in 0xff)."""
    start = prefix.encode()
    return start[:-1] + bytes([start[-1] + 1])


def _pair(pair: Any, namespace: str) -> KeyValue:
    return KeyValue(
        key=pair.key.decode(errors="replace").removeprefix(namespace),
        value=bytes(pair.value),
        mod_revision=int(pair.mod_revision),
        lease=int(pair.lease),
    )


def _operation(operation: Operation, namespace: str) -> Any:
    key = (namespace + operation.key).encode()
    match operation:
        case Put(_, value, lease):
            return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
        case Delete():
            return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        case Get():
            return rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
