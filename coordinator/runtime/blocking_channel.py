"""A blocking gRPC channel that still works, and can be closed, after Ctrl-C.

gRPC first starts a call and then begins to collect its events. If an interrupt comes between these
steps, nobody collects them, and `close` waits for that call forever. Each call therefore starts
with the interrupts held, and only the wait for its result can be interrupted.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc

from coordinator.runtime.interrupts import interrupts_held


@dataclass(frozen=True, slots=True)
class _UnaryMethod:
    """A stub's method with one response. `future` starts a call without waiting for it."""

    future: Callable[..., Any]

    def __call__(self, request: Any, timeout: float) -> Any:
        """Return the response, or raise `grpc.RpcError`."""
        call = self.future(request, timeout=timeout)
        try:
            return call.result()
        finally:
            call.cancel()


class BlockingChannel:
    """A channel for generated stubs. It has no calls that stream their requests."""

    def __init__(
        self,
        address: str,
        credentials: grpc.ChannelCredentials | None,
        options: Sequence[tuple[str, int]],
    ) -> None:
        self._channel: Any = (
            grpc.insecure_channel(address, options)
            if credentials is None
            else grpc.secure_channel(address, credentials, options)
        )

    def unary_unary(self, method: str, **codecs: Any) -> _UnaryMethod:
        """Return a method with one response."""
        return _UnaryMethod(interrupts_held()(self._channel.unary_unary(method, **codecs).future))

    def unary_stream(self, method: str, **codecs: Any) -> Any:
        """Return a method that streams its responses."""
        return interrupts_held()(self._channel.unary_stream(method, **codecs))

    def close(self) -> None:
        """Cancel the unfinished calls, and close the connection."""
        self._channel.close()
