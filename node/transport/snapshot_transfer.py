"""Transfers snapshots over dedicated connections to the replication port (M4).

The reply is a refusal, or the file's size followed by its bytes from the requested offset, so
downloads can resume. `Storage.check_snapshot` verifies the result. To protect payments, the sender
serves one peer at a time, limits its rate and reads files off the event loop.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import IO, Final

import msgspec

from coordinator.runtime.addresses import split_address
from coordinator.tls.connections import Credentials
from node.replication.log import Count
from node.storage.errors import check_room
from node.storage.snapshot import CHUNK_BYTES, SnapshotFile
from node.transport.frames import FRAME_BYTES, PREFACE, Codec, FrameReader
from node.transport.handshake import OPENING, Refusal, SnapshotRequest

STALLED_S: Final = 30.0
"""Timeout for sending or receiving one chunk."""


class SnapshotSize(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The first reply to a snapshot request: the file's total size in bytes."""

    size: Count


ANSWER: Final[Codec[SnapshotSize | Refusal]] = Codec(SnapshotSize | Refusal)
"""What a request is answered with."""


class SnapshotRefused(Exception):
    """The peer rejected a snapshot download. The message gives the reason."""


class SnapshotSender:
    """Streams offered snapshots to peers, one at a time and rate-limited."""

    def __init__(
        self,
        cluster_id: Callable[[], str],
        known: Collection[str],
        find: Callable[[int, bytes], SnapshotFile | None],
        bytes_s: float,
        on_sent: Callable[[int], None],
        *,
        guard: Callable[[], AbstractContextManager[None]] = nullcontext,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        """Create a sender that streams snapshots to peers.

        `known` lists the permitted nodes, and `find(index, hash)` looks up a snapshot.

        `on_sent` receives the size of each chunk sent. `guard` is
        `Storage.discard_unreadable_snapshot`.
        """
        self._cluster_id = cluster_id
        self._known = known
        self._find = find
        self._bytes_s = bytes_s
        self._on_sent = on_sent
        self._guard = guard
        self._sleep = sleep
        self._turn = asyncio.Lock()

    async def send(self, request: SnapshotRequest, writer: asyncio.StreamWriter) -> None:
        """Wait for earlier transfers, send the snapshot or a refusal, and close the connection."""
        try:
            # The peer has given up by then, and its retries must not pile up.
            async with asyncio.timeout(2 * STALLED_S) as waiting, self._turn:
                waiting.reschedule(None)
                if not writer.is_closing():
                    await self._send(request, writer)
            writer.close()
            async with asyncio.timeout(STALLED_S):
                await writer.wait_closed()
        except OSError:
            pass  # the asker has gone, or takes nothing any more; or the file cannot be read
        finally:
            writer.transport.abort()

    async def _send(self, request: SnapshotRequest, writer: asyncio.StreamWriter) -> None:
        """Stream the snapshot from the requested offset, or refuse. Raises `OSError`."""
        found = self._find(request.index, request.hash)
        problem = self._rejection_reason(request)
        if problem or found is None:
            description = problem or f"the snapshot at index {request.index} is no longer available"
            writer.write(ANSWER.encode(Refusal(description)))
            return
        writer.write(ANSWER.encode(SnapshotSize(found.size)))
        with await asyncio.to_thread(self._open, found) as file:
            offset = request.offset
            while data := await asyncio.to_thread(self._read_chunk, found, file, offset):
                # At a low rate, the pause after a whole chunk would look like a stall.
                data = data[: math.ceil(self._bytes_s)]
                offset += len(data)
                writer.write(len(data).to_bytes(4, "big") + data)
                async with asyncio.timeout(STALLED_S):
                    await writer.drain()
                self._on_sent(len(data))
                await self._sleep(len(data) / self._bytes_s)

    def _open(self, snapshot: SnapshotFile) -> IO[bytes]:
        """Open the snapshot's file, and have it discarded if that fails."""
        with self._guard():
            return snapshot.open()

    def _read_chunk(self, snapshot: SnapshotFile, file: IO[bytes], offset: int) -> bytes:
        """Read the snapshot's chunk at `offset`, and have the file discarded if that fails."""
        with self._guard():
            return snapshot.read(file, offset)

    def _rejection_reason(self, request: SnapshotRequest) -> str:
        """Return the reason for rejecting a snapshot request, or "" to accept it."""
        cluster_id = self._cluster_id()
        if not cluster_id or request.cluster_id != cluster_id:
            return (
                f"{request.node} asks for data of cluster {request.cluster_id or 'unknown'!r}, "
                f"this is {cluster_id or 'unknown'!r}: check its settings and data directory"
            )
        return "" if request.node in self._known else f"no node {request.node!r} is known here"


async def fetch(
    address: str,
    request: SnapshotRequest,
    part: Path,
    *,
    progress: Callable[[int, int], None],
    on_received: Callable[[int], None],
    tls: Credentials | None = None,
) -> None:
    """Download a snapshot from a peer into a file, resuming a partial download.

    After each chunk, `progress` gets the received and total bytes, and `on_received` the chunk's
    size. Raises `OSError`, `SnapshotRefused` or `FrameError`.
    """
    try:
        await _fetch(address, request, part, progress, on_received, tls)
    except TimeoutError as problem:
        description = (
            f"no data from {address} for {STALLED_S:.0f} s: it serves one snapshot at a time"
        )
        raise TimeoutError(description) from problem


async def _fetch(
    address: str,
    request: SnapshotRequest,
    part: Path,
    progress: Callable[[int, int], None],
    on_received: Callable[[int], None],
    tls: Credentials | None,
) -> None:
    """Request the rest of a snapshot from a peer, and append it to the partial file."""
    host, port = split_address(address)
    secured = tls.client_context() if tls else None
    async with asyncio.timeout(STALLED_S):
        reader, writer = await asyncio.open_connection(host, port, ssl=secured)
    try:
        with await asyncio.to_thread(part.open, "ab") as file:
            here = file.tell()
            writer.write(PREFACE + OPENING.encode(msgspec.structs.replace(request, offset=here)))
            frames = FrameReader(FRAME_BYTES)
            total: int | None = None
            while total is None or here < total:
                async with asyncio.timeout(STALLED_S):
                    data = await reader.read(CHUNK_BYTES)
                if not data:
                    raise ConnectionError(f"the connection to {address} ended after byte {here}")
                for body in frames.feed(data):
                    if total is None:
                        answer = ANSWER.decode(body)
                        if isinstance(answer, Refusal):
                            raise SnapshotRefused(f"{address}: {answer.reason}")
                        total = answer.size
                        await asyncio.to_thread(
                            check_room, part.parent, total - here, "the rest of a snapshot"
                        )
                        continue
                    await asyncio.to_thread(file.write, body)
                    here += len(body)
                    on_received(len(body))
                    progress(here, total)
    finally:
        writer.transport.abort()
