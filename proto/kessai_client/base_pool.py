"""What the blocking and the asyncio channel pool share: when channels are opened and dropped.

A connection may take much longer than a call should wait for it, on a slow link or behind a backlog
of handshakes. After `CONNECT_WAIT_MS`, attempts therefore fail at once, so that their calls try
other nodes, while the handshake continues.

gRPC redials a failed channel whether or not a call needs it. A channel that has not connected is
therefore dropped once no attempt has needed it for `UNNEEDED_MS`. Connected ones stay.

gRPC's backoff is short, so that a restarted node is found soon, and a refusal costs its host
nothing. A port that accepts and closes does pay for each dial. Its channel is dropped at once, and
attempts fail without a dial for a growing pause.

A failed connection is tried again after 0.1 s, and then every 0.2 s, with 20% of jitter. If packets
are dropped, Linux's `TCP_USER_TIMEOUT` makes a new SYN leave at least once a second.
"""

import math
import random
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any, Final, NamedTuple

import grpc

from kessai_client import wire
from kessai_client.request import Call, Request
from kessai_client.retry import Send
from kessai_client.stages import TIMING_REQUESTED
from kessai_client.wire import AttemptResult

CONNECT_WAIT_MS: Final = 1_000.0
"""For how long after a channel starts to connect its attempts wait for it."""

UNNEEDED_MS: Final = wire.CONNECT_TIMEOUT_MS
"""Long enough for the last attempt's handshake to end, since the next call may use it."""

FIRST_PAUSE_MS: Final = 100.0
MAX_PAUSE_MS: Final = 2_000.0
_PAUSE_GROWTH: Final = 1.25
"""A pause is then about a quarter of the outage so far, so it adds little to a failover."""

_DROP_DELAY_MS: Final = 50.0
"""Lets concurrent attempts get their own error, but ends a channel before gRPC redials."""


class _Pause(NamedTuple):
    """The backoff from an address that has hung up, and what its attempts return meanwhile."""

    length_ms: float
    until_ms: float
    result: AttemptResult


def monotonic_ms() -> float:
    """Read the monotonic clock, which all processes of a machine share."""
    return time.monotonic() * 1000.0


class BasePool:
    """Opens one channel per address on first use. `tls` is the certificate directory, if any.

    A server's certificate must name the host of its address or, failing that, `server_name`. The
    latter is how a node is verified through a load balancer or tunnel.
    """

    _api: ModuleType
    _isolated = False

    def __init__(
        self, tls: str = "", *, timing: bool = False, server_name: str | None = None
    ) -> None:
        """With `timing`, results have the stages that the node reports."""
        self.closed = False
        self._metadata = TIMING_REQUESTED if timing else ()
        self.tls = tls
        self._server_name = server_name or wire.SHARED_SERVER_NAME
        self._lock = threading.Lock()
        self._channels: dict[str, Any] = {}
        self._stubs: dict[str, dict[Call, Any]] = {}
        self._by_server_name: set[str] = set()
        self._discarded_addresses: set[str] = set()
        self._stopped_addresses: set[str] = set()
        self._kept_addresses: set[str] = set()
        self._wait_until_ms: dict[str, float] = {}  # by address, for channels that are connecting
        self._drop_at_ms: dict[str, float] = {}  # by address, until a sweep finds it ready
        self._pauses: dict[str, _Pause] = {}
        self._sweep_timer: Any = None
        self._credentials: grpc.ChannelCredentials | None = None
        if tls:
            with suppress(OSError):  # reported when the first channel is opened
                self._credentials = wire.credentials(tls)

    def discard(self, addresses: Iterable[str] | None = None) -> None:
        """Drop the channels to `addresses`, or all channels, so that they stop reconnecting.

        Any thread may call this.
        """
        with self._lock:
            for address in list(self._channels if addresses is None else addresses):
                self._discard(address)
            if addresses is None:
                self._sweep_timer = None  # its event loop may be closed

    def _discard(self, address: str) -> Any:
        """Forget a channel and return it. A blocking one closes when its last call ends."""
        self._discarded_addresses.add(address)
        self._stubs.pop(address, None)
        self._wait_until_ms.pop(address, None)
        self._drop_at_ms.pop(address, None)
        return self._channels.pop(address, None)

    def _on_result(self, address: str, result: AttemptResult) -> None:
        """Stop the dials that an RPC's result shows to be useless."""
        if result.is_hang_up and address not in self._kept_addresses:
            self._pause_dialling(address, result)
        elif self._pauses:
            self._pauses.pop(address, None)
        self._drop_stopped_nodes(address, result)

    def _pause_dialling(self, address: str, result: AttemptResult) -> None:
        """Begin the next pause for an address that has hung up, and have its channel dropped."""
        now_ms = monotonic_ms()
        with self._lock:
            last = self._pauses.get(address)
            if last is not None and now_ms < last.until_ms:
                return  # a concurrent attempt has reported the same dial
            length_ms = FIRST_PAUSE_MS
            if last is not None and now_ms < last.until_ms + UNNEEDED_MS:
                length_ms = min(MAX_PAUSE_MS, _PAUSE_GROWTH * last.length_ms)
            until_ms = now_ms + length_ms * random.uniform(0.8, 1.2)
            self._pauses[address] = _Pause(length_ms, until_ms, result)
            self._drop_at_ms[address] = now_ms + _DROP_DELAY_MS
        self._sweep()

    def _drop_stopped_nodes(self, address: str, result: AttemptResult) -> None:
        """Note a node that refuses connections, and drop its channel once another has answered.

        gRPC would redial it five times a second, and every client would start a TLS handshake
        with it at the moment of its restart.
        """
        if not self._stopped_addresses and result.result is not None:
            return
        with self._lock:
            self._stopped_addresses.discard(address)
            if result.is_connection_refused and address not in self._kept_addresses:
                self._stopped_addresses.add(address)
            while result.result is not None and self._stopped_addresses:
                self._discard(self._stopped_addresses.pop())

    def _switch_tls_name(self, address: str, used_server_name: bool) -> None:
        """Switch the name expected in a node's certificate between its host and the shared name.

        The channel is dropped, so that it reconnects.

        Do nothing if a concurrent call has switched already.
        """
        with self._lock:
            if (address in self._by_server_name) == used_server_name:
                self._by_server_name ^= {address}
                self._discard(address)

    def _state(self, address: str) -> grpc.ChannelConnectivity:
        """Return the state of the channel to `address`, which is IDLE if there is none."""
        channel = self._channels.get(address)
        return grpc.ChannelConnectivity.IDLE if channel is None else self._read_state(channel)

    def _read_state(self, channel: Any) -> grpc.ChannelConnectivity:
        """Return a channel's state, without making it connect."""
        raise NotImplementedError

    def _prepare_send(self, address: str) -> AttemptResult | None:
        """Note that an attempt needs `address`; return its result if it must fail at once."""
        now_ms = monotonic_ms()
        state = self._state(address)
        pause = self._pauses.get(address)
        if pause and now_ms < pause.until_ms and state is not grpc.ChannelConnectivity.READY:
            return pause.result
        # A channel that has connected since the last sweep may be idle again at the next one, with
        # this attempt in flight: a node that stops gracefully finishes its calls.
        may_be_swept = state is not grpc.ChannelConnectivity.READY or address in self._drop_at_ms
        if may_be_swept and address not in self._kept_addresses:
            self._drop_at_ms[address] = now_ms + UNNEEDED_MS
        if state is grpc.ChannelConnectivity.CONNECTING:
            if now_ms >= self._wait_until_ms.setdefault(address, now_ms + CONNECT_WAIT_MS):
                return wire.still_connecting(address, was_started=False)
        elif state is grpc.ChannelConnectivity.IDLE:  # this attempt starts the connection
            self._wait_until_ms[address] = now_ms + CONNECT_WAIT_MS
        else:  # connected, or gRPC itself fails attempts until it is
            self._wait_until_ms.pop(address, None)
        return None

    def _next_wait_end_ms(self, in_flight: Mapping[Any, Send]) -> float:
        """Return when to call `_cancel_unconnected`; infinity if no RPC waits for a connection."""
        if not self._wait_until_ms:
            return math.inf
        # A cancelled RPC is done before its driver is told, and must not make that spin.
        waiting = [send.address for rpc, send in in_flight.items() if not rpc.done()]
        return min((self._wait_until_ms.get(each, math.inf) for each in waiting), default=math.inf)

    def _cancel_unconnected(self, in_flight: Mapping[Any, Send]) -> None:
        """Cancel the RPCs that have waited long enough for a connection."""
        for rpc, send in in_flight.items():
            if monotonic_ms() < self._wait_until_ms.get(send.address, math.inf):
                continue
            if self._state(send.address) is grpc.ChannelConnectivity.CONNECTING:
                rpc.cancel()
            else:
                self._wait_until_ms.pop(send.address, None)

    def _watch_unconnected(self) -> None:
        """After an attempt, make sure that the channels which it left unconnected are swept."""
        if self._drop_at_ms and self._sweep_timer is None:
            self._sweep()

    def _sweep(self) -> None:
        """Drop the unconnected channels that no attempt needs, and schedule the next sweep."""
        with self._lock:
            self._cancel_sweep()
            if self.closed:
                return
            now_ms = monotonic_ms()
            for address, drop_at_ms in self._drop_at_ms.copy().items():
                if self._state(address) is grpc.ChannelConnectivity.READY:
                    del self._drop_at_ms[address]
                elif now_ms >= drop_at_ms:
                    self._discard(address)
            if self._drop_at_ms:
                next_ms = min(self._drop_at_ms.copy().values())  # attempts take no lock
                self._sweep_timer = self._schedule_sweep((next_ms - now_ms) / 1000)

    def _schedule_sweep(self, delay_s: float) -> Any:
        """Call `_sweep` after `delay_s`, and return a timer that has the method `cancel`."""
        raise NotImplementedError

    def _cancel_sweep(self) -> None:
        """Cancel the next sweep, if one is scheduled. The caller holds the lock."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
            self._sweep_timer = None

    def _start(
        self, request: Request, send: Send, until_ms: float, method: str = "__call__"
    ) -> Any:
        """Send one gRPC request to a node, and return what the stub's `method` returns."""
        stubs = self._stubs.get(send.address) or self._connect(send.address)
        return getattr(stubs[request.call], method)(
            wire.encode(request),
            timeout=min(send.timeout_ms, until_ms - monotonic_ms()) / 1000.0,
            metadata=self._to_metadata(wire.metadata(send) + self._metadata),
        )

    @staticmethod
    def _to_metadata(pairs: tuple[tuple[str, str], ...]) -> Any:
        """Return a request's metadata as this pool's gRPC API takes it."""
        return pairs

    def _connect(self, address: str) -> dict[Call, Any]:
        """Return the RPC stubs for `address`, opening a channel if there is none."""
        with self._lock:
            if self.closed:
                raise ValueError("the channel pool is closed")
            if address not in self._stubs:
                channel = self._channels[address] = self._open_channel(address)
                self._stubs[address] = {
                    call: channel.unary_unary(
                        method.path, method.serialize, method.parse, _registered_method=True
                    )
                    for call, method in wire.METHODS.items()
                }
            return self._stubs[address]

    def _open_channel(self, address: str) -> Any:
        """Open a gRPC channel to `address`, with TLS if it is configured."""
        options: list[tuple[str, object]] = [*wire.CHANNEL_OPTIONS]
        if self._isolated or address in self._discarded_addresses:  # or gRPC reuses a connection
            options.append(("grpc.use_local_subchannel_pool", 1))
        if not self.tls:
            return self._api.insecure_channel(address, options)
        try:
            self._credentials = wire.credentials(self.tls)
        except OSError:  # a request may already be journaled, so use what was read earlier
            if self._credentials is None:
                raise
        if address in self._by_server_name:
            options.append(("grpc.default_authority", self._server_name))
        return self._api.secure_channel(address, self._credentials, options)

    def _detach_channels(self) -> list[Any]:
        """Mark the pool as closed, and return its channels for the caller to close."""
        with self._lock:
            self.closed = True
            self._cancel_sweep()
            channels, self._channels, self._stubs = self._channels, {}, {}
        return list(channels.values())
