"""Writes frames to a socket: in one call per event loop turn, and with bounded memory."""

import asyncio
from typing import Final

UNSENT_MAX_BYTES: Final = 4 << 20
"""Room for more than 10,000 requests, which a new leader may repeat at once."""


class FrameWriter:
    """Queues frames for a transport. Event loop only."""

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport = transport
        self._queued = bytearray()

    def write(self, frame: bytes) -> bool:
        """Queue a frame. Return False, and drop it, if the peer has left too much unread."""
        if self._transport.is_closing():
            return True  # the reading side reports it
        if self._transport.get_write_buffer_size() + len(self._queued) > UNSENT_MAX_BYTES:
            return False
        if not self._queued:
            self._loop.call_soon(self.flush)
        self._queued += frame
        return True

    def flush(self) -> None:
        """Pass the queued frames to the transport."""
        queued, self._queued = self._queued, bytearray()
        if queued and not self._transport.is_closing():
            self._transport.write(queued)
