"""Relaying (取次): a node that does not lead asks the leader in a terminal's name.

The leader's host, or the link of its whole site, may be cut from the terminals while all is well
inside: then nobody sees a reason to choose another leader, and to be told where it is helps no
terminal. One that could not reach it says so, and its request goes over the inside network: as it
is, one hop, with what remains of its deadline. What the leader says comes back word for word.

Safe for the same reason as any repetition (C2): the key is in the request, so a relayed one that
was not answered is of unknown outcome, and is asked again with the same key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from coordinator.tls import Credentials, dial
from node.api import messages
from node.api.errors import DETAILS_KEY, details_of
from node.engine import NotLeader, OutcomeUnknown

HOPS_KEY: Final = "kessai-relay"
"""Metadata: how many nodes may still pass this call on. More than "1" is no wish we know."""

_ONE_HOP: Final = "1"
_NO_HOP: Final = ((HOPS_KEY, "0"),)

CALLER_KEY: Final = "kessai-caller-bin"
"""Metadata of a relayed call: the original caller's certificate, which the leader checks again."""

PEER_CERTIFICATE: Final = "x509_pem_cert"
"""The key of the peer's certificate in gRPC's authentication context."""

ANSWER_S: Final = 0.1
"""So long before its deadline a caller hears that the leader did not answer: to hear nothing at
all it would take for the silence of this node."""

PATIENCE_S: Final = 5.0
"""How long the leader is waited for where the caller named no deadline."""

LOOK_S: Final = 0.05
"""How often it is looked whether those who are asked still lead."""


def is_wished(metadata: Iterable[tuple[str, Any]] | None) -> bool:
    """Does the caller ask to be relayed? A call that has been relayed never does."""
    return any(key == HOPS_KEY and value == _ONE_HOP for key, value in metadata or ())


def relayed_certificate(context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
    """The original caller's certificate; empty if the call carries none."""
    for key, value in context.invocation_metadata() or ():
        if key == CALLER_KEY and isinstance(value, bytes):
            return value
    return b""


class Relay:
    """Asks leaders in others' names, at most `calls` at a time, over one channel a leader.

    `leads` says at which endpoint the leader is thought to be, "" where none is known. As soon as
    it is another, the one asked is waited for no longer: a lost one says nothing to the last.
    """

    def __init__(
        self, calls: int, leads: Callable[[], str], tls: Credentials | None = None
    ) -> None:
        self._bound = calls
        self._leads = leads
        self._tls = tls
        # One for each node that has led, and each certificate that we have had.
        self._channels: dict[tuple[str, object], grpc.aio.Channel] = {}
        self._asked: dict[grpc.aio.Call, str] = {}
        self._watching: asyncio.Task[None] | None = None

    async def ask(
        self,
        endpoint: str,
        method: str,
        request: bytes,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> bytes:
        """Forward the call of `context` with its deadline and certificate; return the raw reply.

        Raises `NotLeader` where nothing was sent, for want of room or time; `OutcomeUnknown` where
        no answer came; or the leader's refusal, as `grpc.aio.AioRpcError`.
        """
        remaining_s: float | None = context.time_remaining()
        within_s = PATIENCE_S if remaining_s is None else remaining_s - ANSWER_S
        if within_s <= 0 or len(self._asked) >= self._bound:
            raise NotLeader(endpoint)
        line = (endpoint, self._tls and self._tls.version)
        if line not in self._channels:
            self._channels[line] = dial(endpoint, self._tls)
        question: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
        question = self._channels[line].unary_unary(f"/{messages.SERVICE}/{method}")
        caller = [(CALLER_KEY, pem) for pem in context.auth_context().get(PEER_CERTIFICATE, ())]
        call = question(request, timeout=within_s, metadata=(*_NO_HOP, *caller))
        self._asked[call] = endpoint
        self._watch()
        try:
            return await call
        except grpc.aio.AioRpcError as error:
            if not details_of(error):  # nobody spoke: refused, broken, or too late
                raise OutcomeUnknown(self._leads()) from error
            raise
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # the caller is gone
            raise OutcomeUnknown(self._leads()) from None  # the leader is none any more
        finally:
            del self._asked[call]

    async def close(self) -> None:
        """Give up whatever is under way, and close the channels."""
        if self._watching is not None:
            self._watching.cancel()
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    def _watch(self) -> None:
        if self._watching is None or self._watching.done():
            self._watching = asyncio.get_running_loop().create_task(self._look())

    async def _look(self) -> None:
        while self._asked:
            await asyncio.sleep(LOOK_S)
            leads = self._leads()
            for call, endpoint in list(self._asked.items()):
                if leads and endpoint != leads:
                    call.cancel()


async def pass_back(
    context: grpc.aio.ServicerContext[Any, Any], refused: grpc.aio.AioRpcError
) -> NoReturn:
    """Abort the call of `context` as the leader has refused it, word for word."""
    await context.abort(
        refused.code(), refused.details() or "", ((DETAILS_KEY, details_of(refused)),)
    )
