"""Splits a byte stream into messages, each preceded by its length. No I/O."""

from typing import Final

from node.acquirers.messages import InvalidMessage
from node.host_profile import DEFAULT_PROFILE, Framing

MESSAGE_MAX_BYTES: Final = 8192
"""The limit for what follows a length prefix."""


class FramingLost(ConnectionError):
    """The start of the next frame cannot be found, so the connection is of no more use."""


def add_length_prefix(
    message: bytes | bytearray, framing: Framing = DEFAULT_PROFILE.framing
) -> bytes:
    """Return a message's frame. That of an empty message is a keep-alive."""
    body = message and bytes.fromhex(framing.header) + message + bytes.fromhex(framing.trailer)
    size = framing.length_bytes
    length = len(body) + (size if framing.length_includes_itself else 0)
    match framing.length_encoding:
        case "binary":
            prefix = length.to_bytes(size, "big")
        case "little-endian":
            prefix = length.to_bytes(size, "little")
        case "ascii":
            prefix = b"%0*d" % (size, length)
        case "bcd":
            prefix = bytes.fromhex(f"{length:0{2 * size}d}")
    return prefix + body


class FrameReader:
    """Collects received bytes, and returns the messages in them."""

    def __init__(self, framing: Framing = DEFAULT_PROFILE.framing) -> None:
        self._framing = framing
        self._header_bytes = len(framing.header) // 2  # a host may change its content
        self._trailer = bytes.fromhex(framing.trailer)
        self._buffer = bytearray()
        self._bytes_to_skip = 0  # the part of an oversized message that has not arrived

    def feed(self, data: bytes) -> None:
        """Add the next bytes of the stream."""
        skipped = min(self._bytes_to_skip, len(data))
        self._bytes_to_skip -= skipped
        self._buffer += data[skipped:]

    def read_message(self) -> bytes | None:
        """Return the next message, or None until it is complete. An empty one is a keep-alive.

        Raises `InvalidMessage` once for a frame that is oversized or lacks its header or trailer,
        and continues after it. Raises `FramingLost` for a length that is no number.
        """
        buffer, start = self._buffer, self._framing.length_bytes
        if len(buffer) < start:
            return None
        length = self._parse_length(buffer[:start])
        end = start + length
        if length > MESSAGE_MAX_BYTES:
            self._bytes_to_skip = max(0, end - len(buffer))
            del buffer[:end]
            raise InvalidMessage(f"its length prefix exceeds {MESSAGE_MAX_BYTES} bytes")
        if len(buffer) < end:
            return None
        body = bytes(buffer[start:end])
        del buffer[:end]
        message_end = length - len(self._trailer)
        if body and (message_end < self._header_bytes or not body.endswith(self._trailer)):
            raise InvalidMessage("its frame lacks the header or the trailer")
        return body[self._header_bytes : message_end]

    def _parse_length(self, prefix: bytearray) -> int:
        """Return how many bytes follow a length prefix. Raises `FramingLost`."""
        encoding = self._framing.length_encoding
        if encoding in ("binary", "little-endian"):
            length = int.from_bytes(prefix, "big" if encoding == "binary" else "little")
        elif (digits := prefix if encoding == "ascii" else prefix.hex()).isdigit():
            length = int(digits)
        else:
            raise FramingLost(f"a length prefix is not in {encoding.upper()}: check `framing`")
        if not length or not self._framing.length_includes_itself:
            return length
        if length < len(prefix):
            raise FramingLost("a length prefix does not include itself: check `framing`")
        return length - len(prefix)
