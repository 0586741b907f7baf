"""The client for the simulated etcd: connections, requests, watches and timeouts."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from coordinator.keyvalue import (
    Changed,
    EtcdRequestError,
    Get,
    Listing,
    Operation,
    Outcome,
    OutcomeUnknown,
    Put,
    Unavailable,
    Unchanged,
)
from loadtest.verification.simulator.hosts.etcd_server import SimEtcd
from loadtest.verification.simulator.hosts.etcd_state import Watch, WatchResponse
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.network import Network


class SimLeaseKeepAlive:
    """Renews one lease on the simulated etcd."""

    def __init__(self, client: SimEtcdClient, lease: int) -> None:
        self._client = client
        self._lease = lease

    async def renew(self, within_s: float) -> float:
        """Renew the lease and return its TTL in seconds. Raises `Unavailable` on timeout."""
        renew = partial(self._client.etcd.leases.renew, self._lease)
        try:
            return await self._client.request("renewal", renew, within_s)
        except TimeoutError:
            raise Unavailable("etcd: no answer to a renewal in time") from None

    def close(self) -> None:
        """Do nothing: no stream stays open between renewals."""


class SimWatchStream:
    """The client side of a watch on the simulated etcd.

    Tracks the last revision received and requests a resend after a gap. Calls `ended` on close.
    """

    def __init__(
        self, client: SimEtcdClient, prefix: str, start: int, ended: Callable[[], object]
    ) -> None:
        self._client = client
        self._ended = ended
        self._watches = client.etcd.watches
        self._last_revision = start - 1
        self._watch = Watch(client.host, prefix, self._last_revision, self._deliver)
        self._changes: tuple[Changed, ...] = ()
        self._has_response = False
        self._error: EtcdRequestError | None = None
        self._response_ready: asyncio.Future[None] | None = None
        self._closed = False
        client.send("watch", lambda: self._watches.follow(self._watch))

    async def read(self, within_s: float) -> tuple[Changed, ...] | None:
        """Return the changes received, or None if no response arrives within `within_s`."""
        if not (self._has_response or self._error):
            self._response_ready = self._client.loop.create_future()
            await asyncio.wait({self._response_ready}, timeout=within_s)
        if self._has_response:
            changes, self._changes, self._has_response = self._changes, (), False
            return changes
        if self._error is not None:
            raise self._error
        return None

    async def request_progress(self, within_s: float) -> None:
        """Ask etcd to resend the changes after the last revision received."""
        self._request_progress()

    def report_unresponsive(self) -> None:
        """Drop the client's connection to etcd, so that the next request reconnects."""
        self._client.drop_connection()

    def close(self) -> None:
        """Close the watch, and cancel it on the simulated etcd server."""
        if not self._closed:
            self._closed = True
            self._ended()
            # A dead process must not send while it is garbage-collected.
            if self._client.loop.alive:
                self._cancel_on_server()

    def _deliver(self, response: WatchResponse) -> None:
        """Send a response from etcd to this client."""
        self._client.send_back("watched changes", lambda: self._on_response(response))

    def _on_response(self, response: WatchResponse) -> None:
        """Handle a watch response from etcd, or cancel the watch if the process has restarted."""
        if self._closed or not self._client.loop.alive:
            self._cancel_on_server()
            return
        if response.error is not None:
            self._error = response.error
        elif response.after > self._last_revision:
            self._request_progress()  # an earlier response was lost or reordered
            return
        else:
            self._changes += tuple(
                c for c in response.changes if c.mod_revision > self._last_revision
            )
            self._last_revision = max(self._last_revision, response.upto)
            self._has_response = True
        if self._response_ready is not None and not self._response_ready.done():
            self._response_ready.set_result(None)

    def _request_progress(self) -> None:
        """Ask etcd to resend the changes after the last revision received."""
        have = self._last_revision
        self._client.send("progress", lambda: self._watches.progress(self._watch, have))

    def _cancel_on_server(self) -> None:
        """Ask etcd to drop this watch."""
        self._client.send("end of a watch", lambda: self._watches.forget(self._watch))


_CONNECT_SHARE: Final = 1 / 3
"""The connect timeout as a fraction of the request deadline."""


class SimEtcdClient:
    """One process's client for the simulated etcd, with a deadline per request.

    It connects before the first request and after every timeout. A request that fails to connect
    has definitely not been applied.
    """

    def __init__(
        self, etcd: SimEtcd, network: Network, host: str, loop: VirtualLoop, deadline_ms: int
    ) -> None:
        self.etcd = etcd
        self.host = host
        self.loop = loop
        self._network = network
        self._deadline_s = deadline_ms / 1000
        self._connected = False
        # An insertion-ordered set, for determinism.
        self._open: dict[SimWatchStream, None] = {}

    @property
    def endpoint(self) -> str:
        """The simulated server's address."""
        return self.etcd.name

    def set_health_checks(self, enabled: bool) -> None:
        """Do nothing: there is no other endpoint to fail over to."""

    async def run_health_checks(self) -> None:
        """Wait forever: the single simulated endpoint needs no health checks."""
        await self.loop.create_future()

    async def check_versions(self) -> None:
        """Do nothing: the simulated server is always supported."""

    async def transact(
        self,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Run an etcd transaction: `then` if all `guards` hold, else `otherwise`."""
        changed = [each.key for each in (*then, *otherwise) if not isinstance(each, Get)]
        return await self._call(
            f"write of {self._describe_keys(changed)}" if changed else "read",
            lambda: self.etcd.transact(self.host, guards, then, otherwise),
            write=bool(changed),
        )

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write a key and return the new etcd revision."""
        return (await self.transact((), (Put(key, value, lease),))).revision

    async def list(self, prefix: str) -> Listing:
        """Return the key-value pairs under `prefix`, with the current revision."""
        return await self._call("listing", lambda: self.etcd.keyspace.list(prefix))

    async def grant(self, ttl_s: int) -> tuple[int, int]:
        """Create a lease, and return its ID and its TTL in seconds."""
        grant = partial(self.etcd.leases.grant, self.host, ttl_s)
        return await self._call("grant of a lease", grant, write=True), ttl_s

    async def revoke(self, lease: int) -> None:
        """End a lease and delete its keys."""
        revoke = partial(self.etcd.revoke, self.host, lease)
        await self._call("revocation of a lease", revoke, write=True)

    async def watch(self, prefix: str, start: int) -> SimWatchStream:
        """Open a stream of the changes to the keys under `prefix`."""
        await self._connect()
        watching = SimWatchStream(self, prefix, start, lambda: self._open.pop(watching, None))
        self._open[watching] = None
        return watching

    async def open_renewals(self, lease: int) -> SimLeaseKeepAlive:
        """Return a keep-alive stream that renews `lease`."""
        await self._connect()
        return SimLeaseKeepAlive(self, lease)

    async def close(self) -> None:
        """Close all watches. Pending requests must already be cancelled."""
        for watching in list(self._open):
            watching.close()

    def _describe_keys(self, keys: Sequence[str]) -> str:
        """Return the keys' distinct top-level names below the etcd prefix, joined by "and"."""
        prefix = self.etcd.keys.prefix
        kinds = dict.fromkeys(key.removeprefix(prefix).partition("/")[0] for key in keys)
        return " and ".join(kinds)

    # -- the connection --------------------------------------------------------------------------

    def send(self, what: str, receive: Callable[[], None]) -> None:
        """Send a message to etcd; delivery is not guaranteed."""
        self._network.send(self.host, self.etcd.name, receive, what, stream=True)

    def send_back(self, what: str, receive: Callable[[], None]) -> None:
        """Send a message from etcd to whichever process the host runs when it arrives."""
        self._network.send(self.etcd.name, self.host, receive, what, stream=True)

    def drop_connection(self) -> None:
        """Drop the connection, so that the next request reconnects."""
        self._connected = False

    async def _connect(self) -> None:
        """Connect to etcd unless already connected. Raises `Unavailable` on timeout."""
        if self._connected:
            return
        try:
            await self.request("greeting", bool, self._deadline_s * _CONNECT_SHARE)
        except TimeoutError:
            raise Unavailable("etcd does not take connections") from None
        self._connected = True

    async def _call[T](self, what: str, work: Callable[[], T], *, write: bool = False) -> T:
        """Connect if needed and send a request. A write that times out raises `OutcomeUnknown`."""
        await self._connect()
        try:
            return await self.request(what, work, self._deadline_s, write=write)
        except TimeoutError:
            problem = OutcomeUnknown if write else Unavailable
            raise problem(f"etcd: no answer to a {what} in time") from None

    async def request[T](
        self, what: str, work: Callable[[], T], within_s: float, *, write: bool = False
    ) -> T:
        """Send an operation to the simulated etcd, and return its result or raise its error.

        Raises `TimeoutError` without a response and `Unavailable` if the connection is refused.
        """
        response: asyncio.Future[T | EtcdRequestError] = self.loop.create_future()

        def on_response(result: T | EtcdRequestError) -> None:
            """Complete the pending request with etcd's result, unless it has already ended."""
            if not response.done():
                response.set_result(result)

        def reply(result: T | EtcdRequestError) -> None:
            """Send a request's result from etcd back to the client over the simulated network."""
            self.send_back(f"answer to a {what}", partial(on_response, result))

        self._network.send(
            self.host,
            self.etcd.name,
            lambda: self.etcd.serve(self.host, what, work, reply, write=write),
            what,
            stream=True,
            refused=lambda: on_response(Unavailable("etcd: connection refused")),
        )
        await asyncio.wait({response}, timeout=within_s)
        if not response.done():
            response.cancel()
            self.drop_connection()
            raise TimeoutError
        result = response.result()
        if isinstance(result, Unavailable):
            self.drop_connection()
        if isinstance(result, EtcdRequestError):
            raise result
        return result
