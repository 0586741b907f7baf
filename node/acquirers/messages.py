"""The messages that a node exchanges with an acquirer, apart from their encoding. No I/O."""

import enum
from typing import Final, Protocol

import msgspec

from kessai_wire.values import Dcc


class Kind(enum.StrEnum):
    """What a request asks for. The first six are named as the transaction types."""

    AUTHORISE = "AUTHORISE"
    SALE = "SALE"
    CAPTURE = "CAPTURE"
    REFUND = "REFUND"
    VOID = "VOID"
    REVERSAL = "REVERSAL"
    SIGN_ON = "SIGN_ON"
    ECHO = "ECHO"


MESSAGE_TYPE: Final[dict[Kind, str]] = {
    Kind.AUTHORISE: "0100",
    Kind.SALE: "0200",
    Kind.CAPTURE: "0220",
    Kind.REFUND: "0220",
    Kind.VOID: "0420",
    Kind.REVERSAL: "0420",
    Kind.SIGN_ON: "0800",
    Kind.ECHO: "0800",
}
"""The ISO 8583 message type of a first transmission. A repeat adds 1, and a response 10."""

ONLINE_KINDS: Final = frozenset({Kind.AUTHORISE, Kind.SALE})
"""The requests that a terminal waits for."""

NETWORK_KINDS: Final = frozenset({Kind.SIGN_ON, Kind.ECHO})


class Request(msgspec.Struct, frozen=True, gc=False):
    """A message to an acquirer. Its message type and `rrn` identify it, also when repeated.

    An advice or reversal names its payment in `original_rrn`. The centre's own reversal of an
    unanswered payment has that payment's RRN in both fields. `stamp_ms` is the Unix time of the
    commit that created the message. Sign-on and echo have only the first three fields, except
    that a sign-on may have a name in `terminal`.
    """

    kind: Kind
    rrn: str
    stamp_ms: int
    is_repeat: bool = False
    original_rrn: str = ""
    merchant: str = ""
    terminal: str = ""
    service: int = 0
    brand: str = ""
    amount_minor: int = 0
    card_token: str = ""
    business_date: int = 0
    stan: int = 0
    dcc: Dcc | None = None
    original_key: str = ""
    original_stamp_ms: int = 0
    """Field 7 of the payment that an advice or reversal names, as Unix time; 0 if unknown."""

    def __repr__(self) -> str:
        """Describe the request without its card data."""
        return f"{self.kind} {self.rrn}"


class Response(msgspec.Struct, frozen=True, gc=False):
    """An acquirer's response. `request_type` is the `MESSAGE_TYPE` of the request that it answers.

    `code` is ISO 8583 field 39, and `amount_minor` repeats the request's amount, or is 0.
    """

    request_type: str
    rrn: str
    code: str
    amount_minor: int = 0
    approval_code: str = ""


KEEP_ALIVE: Final = Response("keep-alive", "", "")
"""Received in place of an empty frame, or of a request that the connection has answered itself."""

SIGN_OFF: Final = Response("sign-off", "", "")
"""Received in place of the acquirer's sign-off, which the connection has acknowledged."""


class InvalidMessage(ValueError):
    """A message cannot be used, but the connection still can. The text has no card data."""


class Connection(Protocol):
    """An open connection to an acquirer."""

    def send(self, request: Request) -> None:
        """Queue a request without blocking.

        Raises `InvalidMessage` if only this request cannot be sent, and otherwise `OSError`.
        """
        ...

    async def receive(self) -> Response:
        """Return the next response, `KEEP_ALIVE` or `SIGN_OFF`.

        Raises `InvalidMessage`, or `OSError` at the end.
        """
        ...

    def close(self) -> None:
        """Close the connection at once, and discard what it has not sent."""
        ...
