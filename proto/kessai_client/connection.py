"""What every client class shares: its arguments, its preconditions, and running operations."""

import asyncio
import os
import re
import ssl
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Self

from kessai_client.cluster import ClusterView
from kessai_client.discovery import Operation, Step, run_operation
from kessai_client.exceptions import ConfigurationError
from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool, BasePool, ChannelPool, run_call_async

StrPath = str | os.PathLike[str]


class Connection[PoolT: BasePool](ABC):
    """The channels to one cluster. They belong to the process that first uses them."""

    def __init__(
        self,
        address: str | Sequence[str],
        *,
        tls: StrPath | None = None,
        retry: RetryPolicy | None = None,
        proxy: bool | None = None,
        server_name: str | None = None,
        node_cache: StrPath | None = None,
    ) -> None:
        """Configure the connections, which are opened on first use.

        Args:
            address: HOST:PORT of one or more nodes, load balancers or tunnels.
            tls: The directory of a terminal or gateway certificate. None for plaintext.
            retry: Timeouts and backoff.
            proxy: True to call only `address`, False to call the nodes that it lists as well.
                By default the nodes are called if they are reachable and of the same cluster.
            server_name: The name to accept in a certificate that does not name the host of its
                address. The default is `kessai.internal`.
            node_cache: A file in which to remember the nodes across restarts.
        """
        folder = "" if tls is None else str(_absolute(tls))
        if folder:
            _check_certificate(folder)
        if server_name is not None and not (folder and _is_host(server_name)):
            raise ConfigurationError(
                f"server_name needs `tls`, and must be a DNS name or IPv4 address: {server_name!r}"
            )
        self._pid: int | None = None
        self._channels = self._new_pool(folder, server_name)
        cache = None if node_cache is None else _absolute(node_cache)
        self._cluster = ClusterView(address, self._channels, retry or RetryPolicy(), proxy, cache)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The addresses in use: those given, and the nodes that can be called directly."""
        return self._cluster.nodes.endpoints

    @abstractmethod
    def _new_pool(self, tls: str, server_name: str | None) -> PoolT:
        """Create the pool of gRPC channels to the nodes; subclasses choose blocking or asyncio."""

    @property
    def _is_inherited(self) -> bool:
        """Whether this connection was first used by another process, before a fork."""
        return self._pid not in (None, os.getpid())

    def _check_usable(self) -> None:
        """Raise `ConfigurationError` if the connection is closed or was inherited across a fork.

        Call it before an operation has any effect.
        """
        if self._channels.closed:
            raise ConfigurationError("the client is closed")
        if self._is_inherited:
            raise ConfigurationError("the client was used before fork(); create one per process")
        self._pid = os.getpid()


class BlockingConnection(Connection[ChannelPool]):
    """Runs operations in the calling thread."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Payments in flight raise `OutcomeUnknownError`."""
        if not self._is_inherited:  # the parent is still using the same sockets
            self._channels.close()

    def _new_pool(self, tls: str, server_name: str | None) -> ChannelPool:
        """Create a pool of blocking gRPC channels to the nodes."""
        return ChannelPool(tls, server_name=server_name)

    def _run[T](self, operation: Operation[T]) -> T:
        """Check that the connection is usable, then run `operation` and return its result."""
        self._check_usable()
        return run_operation(operation, self._channels)


class AsyncConnection(Connection[AsyncChannelPool]):
    """Runs operations on one event loop at a time."""

    _loop: asyncio.AbstractEventLoop | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Payments in flight raise `OutcomeUnknownError`."""
        if not self._is_inherited:
            await self._channels.close()

    def _new_pool(self, tls: str, server_name: str | None) -> AsyncChannelPool:
        """Create a pool of asyncio gRPC channels to the nodes."""
        return AsyncChannelPool(tls, server_name=server_name)

    def _bind_loop(self) -> None:
        """Bind the connection to the running event loop.

        A channel works only on the loop that opened it.
        """
        loop = asyncio.get_running_loop()
        if self._loop is not None and self._loop is not loop:
            if not self._loop.is_closed():
                raise ConfigurationError(
                    "the client belongs to another event loop that is still open; "
                    "create one per loop"
                )
            self._channels.discard()
        self._loop = loop

    async def _run[T](
        self,
        operation: Operation[T],
        run_step: Callable[[Operation[T]], Awaitable[Step | list[T]]] | None = None,
    ) -> T:
        """Make each call that `operation` yields, and return the operation's result.

        `run_step` replaces `advance` for an operation that blocks.
        """
        self._check_usable()
        self._bind_loop()
        while True:
            step = await run_step(operation) if run_step else advance(operation)
            if isinstance(step, list):
                return step[0]
            call, within_ms = step
            await run_call_async(call, self._channels, within_ms)


def advance[T](operation: Operation[T]) -> Step | list[T]:
    """Return the next item that the generator yields, or `[result]` once it has returned.

    The list is needed because a future cannot carry `StopIteration`.
    """
    try:
        return next(operation)
    except StopIteration as finished:
        return [finished.value]


def _absolute(path: StrPath) -> Path:
    """Return `path` as an absolute path, with `~` expanded."""
    return Path(path).expanduser().absolute()


def _is_host(name: object) -> bool:
    """Whether `name` is a string that contains only the characters of a host name."""
    return isinstance(name, str) and re.fullmatch(r"[\w.-]+", name, re.ASCII) is not None


def _check_certificate(folder: str) -> None:
    """Raise `ConfigurationError` for unusable files, which gRPC only reports as UNAVAILABLE."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_cert_chain(path := Path(folder, "certificate.pem"), password="")
        context.load_verify_locations(path := Path(folder, "cluster-ca.pem"))
    except OSError as error:
        reason = "invalid PEM content" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(f"cannot load {path}: {reason}") from error
