"""`Control.Backup`: streams committed log entries, or a snapshot, to the backup service."""

import asyncio
from collections.abc import Callable
from typing import Final

import grpc
import msgspec

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.connections import Credentials
from kessai_wire import control_pb2 as pb
from node.api.control import SERVICE, Context
from node.api.errors import UNREADABLE, refuse
from node.api.server import deserializer
from node.storage import SnapshotFailed, Store, StoreClosed, StoreFailed
from node.storage.errors import StoreDamaged
from node.storage.snapshot import release

LOG_BYTES: Final = 2 * 1024 * 1024
"""Maximum payload bytes per call; the service calls again for more."""

LOG_PRUNED: Final = ("kessai-log", "pruned")
LOG_DIVERGED: Final = ("kessai-log", "diverged")
"""The trailers that say why a call failed with OUT_OF_RANGE."""

_CHUNK_BYTES: Final = 1024 * 1024
_IDLE_TIMEOUT_S: Final = 300.0
"""A snapshot's disk space is released if its client reads nothing for this long."""


class BackupHandler:
    """Serves backups from a node's store. Snapshots are sent at up to `bytes_s`."""

    def __init__(
        self,
        store: Store,
        status: Callable[[], pb.NodeStatus],
        tls: Credentials | None,
        bytes_s: int,
    ) -> None:
        self._store = store
        self._status = status
        self._tls = tls
        self._bytes_s = bytes_s
        self._one_snapshot = asyncio.Lock()
        self.complete_ms = 0
        """The time up to which a backup service last reported its backup to be complete."""
        self.interval_ms = 0
        """The time between that service's reports; 0 if it has promised no more."""

    def handler(self) -> grpc.GenericRpcHandler:
        """Build the gRPC handler for the `Backup` method on the control port."""
        method = grpc.unary_stream_rpc_method_handler(
            self._serve_backup, deserializer(pb.BackupRequest), pb.BackupChunk.SerializeToString
        )
        return grpc.method_handlers_generic_handler(SERVICE, {"Backup": method})

    async def _serve_backup(self, request: pb.BackupRequest | None, context: Context) -> None:
        """Handle `Backup`: send a snapshot or log entries, and map errors to gRPC statuses."""
        if request is None:
            await refuse(context, UNREADABLE)
        if request.complete_ms:
            # A time in the future would hide a stalled backup until it is reached.
            self.complete_ms = min(max(self.complete_ms, request.complete_ms), wall_ms())
            self.interval_ms = request.interval_ms
            return
        try:
            if request.snapshot:
                with self._store.bulk_read():
                    await self._send_snapshot(request, context)
            else:
                await self._send_log(request, context)
        except TimeoutError:
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "the client stopped reading")
        except StoreDamaged as problem:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(problem))
        except (SnapshotFailed, StoreClosed, StoreFailed, OSError) as problem:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(problem))

    async def _send_log(self, request: pb.BackupRequest, context: Context) -> None:
        """Send one chunk of committed log entries, or abort if they cannot continue the backup."""
        after = request.after_index if request.after_hash else None
        committed, entries = await asyncio.to_thread(self._store.read_committed, after, LOG_BYTES)
        if after is not None and after > committed:
            await context.abort(
                grpc.StatusCode.UNAVAILABLE, f"the log ends at {committed}, before entry {after}"
            )
        if not entries:
            await context.abort(
                grpc.StatusCode.OUT_OF_RANGE, f"entry {after} was pruned", (LOG_PRUNED,)
            )
        if after is not None and entries[0].hash != request.after_hash:
            await context.abort(
                grpc.StatusCode.OUT_OF_RANGE, f"entry {after} has another hash", (LOG_DIVERGED,)
            )
        chunk = self._header_chunk(committed)
        chunk.data = msgspec.msgpack.encode(entries)
        chunk.revocations = msgspec.json.encode(
            dict(self._tls.revoked) if self._tls else {}, order="sorted"
        )
        await context.write(chunk)

    async def _send_snapshot(self, request: pb.BackupRequest, context: Context) -> None:
        """Stream a header and then a snapshot of the store, at a limited byte rate."""
        clock = asyncio.get_running_loop().time
        async with self._one_snapshot:
            made, file = await asyncio.wrap_future(self._store.open_snapshot())
            try:
                header = self._header_chunk(made.index)
                header.snapshot_bytes = made.size
                await context.write(header)
                due = clock()
                while data := await asyncio.to_thread(file.read, _CHUNK_BYTES):
                    async with asyncio.timeout(_IDLE_TIMEOUT_S):
                        await context.write(pb.BackupChunk(data=data))
                    due = max(clock(), due + len(data) / self._bytes_s)
                    await asyncio.sleep(due - clock())
            finally:
                await asyncio.to_thread(release, file)

    def _header_chunk(self, index: int) -> pb.BackupChunk:
        """Build the first chunk of a backup reply, with the node's status and the log `index`."""
        status = self._status()
        status.wall_ms = wall_ms()
        return pb.BackupChunk(status=status, index=index)
