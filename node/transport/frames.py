"""The replication wire format: length-prefixed MessagePack frames.

Both ends first send `PREFACE`. A frame is a 4-byte big-endian length and a body: an array of the
message's tag and fields. An empty frame is a ping or its reply. A receiver ignores extra fields at
the end of a message, but rejects an unknown tag. A new message must therefore be announced in the
handshake, and any other change needs a higher `WIRE_FORMAT`.
"""

from typing import Any, Final, cast

import msgspec

from node.replication.messages import PeerMessage

WIRE_FORMAT: Final = 2
MAGIC: Final = b"KESSAI"
PREFACE: Final = MAGIC + WIRE_FORMAT.to_bytes(2, "big")

FRAME_BYTES: Final = 16_777_216
"""The longest body that is taken from a replica."""

PING: Final = bytes(4)
"""An empty frame."""

Body = bytes | bytearray


class FrameError(ValueError):
    """A peer sent bytes that are not valid in the replication wire format."""


class WireFormatMismatch(FrameError):
    """The peer uses a different version, `number`, of the replication wire format."""

    def __init__(self, number: int) -> None:
        super().__init__(f"wire format {number}")
        self.number = number


class FrameReader:
    """Splits a byte stream into length-prefixed frames, buffering incomplete ones."""

    def __init__(self, max_bytes: int) -> None:
        """Create a reader that limits frame bodies to `max_bytes`, which may change later."""
        self.max_bytes = max_bytes
        self._begun = False
        self._rest = bytearray()
        self._needed = 0

    def feed(self, data: Body) -> list[Body]:
        """Add received bytes and return the completed frame bodies. Raises `FrameError`."""
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return []
            data, self._rest = self._rest, bytearray()
        at = 0 if self._begun else self._check_preface(data)
        end = len(data)
        found = []
        self._needed = 4
        while self._begun and at + 4 <= end:
            start = at + 4
            length = int.from_bytes(data[at:start], "big")
            if length > self.max_bytes:
                raise FrameError(f"a frame of {length} bytes (the limit is {self.max_bytes})")
            if start + length > end:
                self._needed = 4 + length
                break
            at = start + length
            found.append(data[start:at])
        if at < end:
            self._rest = bytearray(data[at:])
        return found

    def _check_preface(self, data: Body) -> int:
        """Validate the stream's opening bytes and return their length, or 0 while incomplete."""
        if data[: len(MAGIC)] != MAGIC[: len(data)]:
            raise FrameError("an invalid protocol preface")
        if len(data) < len(PREFACE):
            return 0
        number = int.from_bytes(data[len(MAGIC) : len(PREFACE)], "big")
        if number != WIRE_FORMAT:
            raise WireFormatMismatch(number)
        self._begun = True
        return len(PREFACE)


class Codec[T]:
    """Encodes and decodes the message types allowed at one stage of a replica connection."""

    def __init__(self, kinds: Any) -> None:
        """Create a codec for the message types in `kinds`, a union of tagged classes."""
        self._decode = msgspec.msgpack.Decoder(kinds).decode

    def encode(self, message: T) -> bytes:
        """Encode `message` as a length-prefixed frame."""
        body = _pack(message)
        return len(body).to_bytes(4, "big") + body

    def decode(self, body: Body) -> T:
        """Decode a frame's body into a message. Raises `FrameError`."""
        try:
            return cast(T, self._decode(body))
        except msgspec.MsgspecError as problem:
            raise FrameError("a malformed or unexpected frame") from problem


_pack: Final = msgspec.msgpack.Encoder().encode

MESSAGES: Final[Codec[PeerMessage]] = Codec(PeerMessage)
