"""Splits a byte stream into messages, each preceded by its length in two bytes. No I/O."""

from __future__ import annotations

from typing import Final

from node.acquirers.messages import InvalidMessage

PREFIX_BYTES: Final = 2
MESSAGE_MAX_BYTES: Final = 8192


def add_length_prefix(message: bytes | bytearray) -> bytes:
    """Return a message's frame. The length is big-endian, and excludes the prefix."""
    return len(message).to_bytes(PREFIX_BYTES, "big") + message


class FrameReader:
    """Collects received bytes, and returns the messages in them."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._bytes_to_skip = 0  # the part of an oversized message that has not arrived

    def feed(self, data: bytes) -> None:
        """Add the next bytes of the stream."""
        skipped = min(self._bytes_to_skip, len(data))
        self._bytes_to_skip -= skipped
        self._buffer += data[skipped:]

    def read_message(self) -> bytes | None:
        """Return the next message, or None until it is complete.

        An empty one is a keep-alive. Raises `InvalidMessage` once for an oversized message, and
        continues after it.
        """
        buffer = self._buffer
        if len(buffer) < PREFIX_BYTES:
            return None
        length = buffer[0] << 8 | buffer[1]
        end = PREFIX_BYTES + length
        if length > MESSAGE_MAX_BYTES:
            self._bytes_to_skip = max(0, end - len(buffer))
            del buffer[:end]
            raise InvalidMessage(f"it is longer than {MESSAGE_MAX_BYTES} bytes")
        if len(buffer) < end:
            return None
        message = bytes(buffer[PREFIX_BYTES:end])
        del buffer[:end]
        return message
