"""The gRPC connection to one etcd member, and the watch and lease streams that run on it."""

import asyncio
from collections.abc import Awaitable
from typing import Any, Final

import grpc.aio
from aetcd import rpc

from coordinator.etcd.endpoints import MemberSelector, describe_error
from coordinator.keyvalue import (
    Changed,
    Compacted,
    Unavailable,
    UnsupportedVersion,
)
from coordinator.tls.connections import (
    ClientCredentials,
    accepts_connections,
    dial,
    resolves_quickly,
)
from kessai_wire.keepalive import keepalive_options

_OPTIONS: Final = (
    ("grpc.min_reconnect_backoff_ms", 1000),
    # What was sent and not acknowledged for so long ends the connection (TCP's user timeout): left
    # to itself, TCP tries again only after as long as the network was away. Pings alone would do it
    # more slowly; etcd ends a connection that sends them oftener than every 5 s.
    *keepalive_options(interval_ms=10_000, timeout_ms=2_000),
    # A listing is one message, bounded by etcd's quota. gRPC's default limit is 4 MiB.
    ("grpc.max_receive_message_length", -1),
)

_HAS_LEADER: Final = (("hasleader", "true"),)
"""Makes a member without a leader reject the request before executing it."""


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
        """Return the gRPC metadata for an etcd request: require-leader and any login token."""
        return (*_HAS_LEADER, *self.token)

    def _open(self) -> None:
        """Create the gRPC channel and stubs."""
        self._version = self._tls and self._tls.version
        self.channel = dial(self.endpoint, self._tls, _OPTIONS)
        self.kv: Any = rpc.KVStub(self.channel)
        self.lease: Any = rpc.LeaseStub(self.channel)
        self.watch: Any = rpc.WatchStub(self.channel)
        self.maintenance: Any = rpc.MaintenanceStub(self.channel)

    def renew(self) -> None:
        """Reopen the gRPC channel to this etcd member if our certificate has changed."""
        if self._tls is not None and self._tls.version != self._version:
            self._open()

    async def connect(self, within_s: float) -> bool:
        """Wait for the channel to be ready; return False on timeout or a refused connection.

        A failure here proves that nothing was sent, which no status code does.
        """
        try:
            async with asyncio.timeout(within_s):
                # Once asked, gRPC dials until it succeeds. At the end of a partition, every
                # process would then make a handshake with every address, and use only one.
                is_idle = self.channel.get_state() is grpc.ChannelConnectivity.IDLE
                if is_idle and self.checked and await self._is_absent(within_s):
                    return False
                state = self.channel.get_state(try_to_connect=True)
                while state is not grpc.ChannelConnectivity.READY:
                    if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                        return False
                    await self.channel.wait_for_state_change(state)
                    state = self.channel.get_state(try_to_connect=True)
        except TimeoutError:
            return False
        return True

    async def _is_absent(self, within_s: float) -> bool:
        """Whether the member's address can be resolved, and accepts no connection."""
        if not await resolves_quickly(self.endpoint, within_s):
            return False
        return not await accepts_connections(self.endpoint, within_s)


class Stream:
    """A bidirectional etcd stream that ends when the client moves to another member."""

    def __init__(self, call: Any, selector: MemberSelector[Member], member: Member) -> None:
        self._call = call
        self._selector = selector
        self._member = member
        self._switched = selector.switched

    async def _complete(self, work: Awaitable[Any], within_s: float) -> Any:
        """Await one stream read or write. Raises `Unavailable` on error, timeout or failover."""
        task = asyncio.ensure_future(work)
        try:
            await self._wait(task, within_s)
            if not task.done():
                raise self._record_stream_error("timed out")
            response = task.result()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError) as problem:
            raise self._record_stream_error(describe_error(problem)) from problem
        finally:
            task.cancel()
        if response is grpc.aio.EOF:
            raise self._record_stream_error("closed the stream")
        return response

    async def _wait(self, task: asyncio.Future[Any], within_s: float) -> None:
        """Wait up to `within_s` for `task`. Raises `Unavailable` on a change of etcd member."""
        await asyncio.wait(
            {task, self._switched}, timeout=within_s, return_when=asyncio.FIRST_COMPLETED
        )
        if self._switched.done() and not task.done():
            raise Unavailable(f"etcd at {self._member.endpoint}: switched to another member")

    def _record_stream_error(self, why: str) -> Unavailable:
        """Mark the stream's etcd member as suspect, and return the error to raise."""
        self._selector.record_failure(self._member)
        return Unavailable(f"etcd at {self._member.endpoint}: {why}")

    def close(self) -> None:
        """Cancel this gRPC stream to etcd."""
        self._call.cancel()


class WatchStream(Stream):
    """An etcd watch stream that delivers events from revision `start` on."""

    def __init__(
        self,
        call: Any,
        selector: MemberSelector[Member],
        member: Member,
        start: int,
        namespace: str,
    ) -> None:
        super().__init__(call, selector, member)
        self._start = start
        self._namespace = namespace
        self._reading: asyncio.Task[Any] | None = None

    async def open(self, create: Any, within_s: float) -> None:
        """Send the request that creates the etcd watch. Raises `Unavailable`."""
        await self._complete(self._call.write(rpc.WatchRequest(create_request=create)), within_s)

    async def request_progress(self, within_s: float) -> None:
        """Request a progress notification."""
        asked = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
        await self._complete(self._call.write(asked), within_s)

    async def read(self, within_s: float) -> tuple[Changed, ...] | None:
        """Return the next changes to the watched etcd keys, or None on timeout."""
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._call.read())
        await self._wait(self._reading, within_s)
        if not self._reading.done():
            return None
        reading, self._reading = self._reading, None
        response = await self._complete(reading, within_s)
        self._selector.record_success(self._member)
        if response.compact_revision:
            raise Compacted(f"compacted up to {response.compact_revision}")
        if response.canceled:
            raise self._record_stream_error(response.cancel_reason)
        return tuple(
            Changed(
                key=event.kv.key.decode(errors="replace").removeprefix(self._namespace),
                value=None if event.type else bytes(event.kv.value),
                mod_revision=int(event.kv.mod_revision),
                create_revision=int(event.kv.create_revision),
            )
            for event in response.events
            if event.kv.mod_revision >= self._start
        )

    def report_unresponsive(self) -> None:
        """Report this watch's etcd member as unresponsive, so that the client fails over."""
        self._selector.record_failure(self._member)

    def close(self) -> None:
        """Cancel the etcd watch stream and any read in progress."""
        super().close()
        if self._reading is not None:
            self._reading.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._reading.cancel()


class RenewalStream(Stream):
    """The keep-alive stream of one etcd lease."""

    def __init__(
        self, call: Any, selector: MemberSelector[Member], member: Member, lease: int
    ) -> None:
        super().__init__(call, selector, member)
        self._renewal = rpc.LeaseKeepAliveRequest(ID=lease)

    async def renew(self, within_s: float) -> int:
        """Renew the lease; return its TTL in seconds (<= 0 if expired). Raises `Unavailable`."""
        await self._complete(self._call.write(self._renewal), within_s)
        response = await self._complete(self._call.read(), within_s)
        self._selector.record_success(self._member)
        return int(response.TTL)
