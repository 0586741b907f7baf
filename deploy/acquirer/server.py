"""The test acquirer's server: books each request on receipt, and responds once that is durable."""

import asyncio
import random
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

import msgspec

from coordinator.runtime.addresses import split_address
from coordinator.runtime.clocks import wall_ms
from coordinator.runtime.settings import SettingsError
from deploy.acquirer.books import Books
from deploy.acquirer.settings import (
    Behaviour,
    Settings,
    apply_changes,
    read_changes,
    reset_behaviour,
)
from deploy.acquirer.storage import BooksError, BooksFile
from node.acquirers import iso8583
from node.acquirers.connection import create_tls_context
from node.acquirers.field_table import FieldTable
from node.acquirers.frame_writer import FrameWriter
from node.acquirers.framing import FrameReader, FramingLost, add_length_prefix
from node.acquirers.messages import NETWORK_KINDS, InvalidMessage, Kind

SYNC_DELAY_SHARE: Final = 0.5
"""The share of the latency for which entries are collected before one fsync covers them all."""

SYNC_DELAY_MAX_S: Final = 0.05

TICK_S: Final = 0.1
"""How often connections are checked for a keep-alive or a sign-off that is due."""

LOG_INTERVAL_S: Final = 1.0
"""At most one invalid message is logged per interval."""


class AcquirerServer:
    """Serves one folder's books while `run` runs. Event loop only."""

    def __init__(self, settings: Settings, log: Callable[..., None]) -> None:
        self.connections: set[NodeConnection] = set()
        self.table = FieldTable(settings.profile)
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._folder = Path(settings.folder)
        self._log = log
        self._random = random.Random(settings.seed).random
        self._books = Books(random=self._random)
        self._behaviour = settings.behaviour
        self._changes = b""
        self._booked = self._synced = 0  # entries since the start
        self._needs_sync = asyncio.Event()
        self._awaiting_sync: list[tuple[NodeConnection, bytes, int]] = []
        self._write_error: OSError | None = None
        self._next_log_at = 0.0

    async def run(self) -> None:
        """Serve until cancelled. Raises `SettingsError` or `BooksError`."""
        self._file = BooksFile(self._folder, self._books.apply)
        try:
            reset_behaviour(self._folder)
            self._update_behaviour()
            server = await self._listen()
            self._log("listening", self._settings.address)
            ticking = asyncio.create_task(self._send_own_messages())
            try:
                await self._sync_continuously()
            finally:
                ticking.cancel()
                server.close()
                for connection in tuple(self.connections):
                    connection.abort()
        except OSError as problem:
            raise BooksError(f"{self._folder} cannot be written: {problem.strerror}") from problem
        finally:
            self._file.close()

    async def _listen(self) -> asyncio.Server:
        """Open the listening socket. Raises `SettingsError`."""
        settings, context = self._settings, None
        try:
            if settings.certificate:
                context = create_tls_context(
                    ssl.PROTOCOL_TLS_SERVER, settings.ca, settings.certificate, settings.key
                )
            host, port = split_address(settings.address)
            return await self._loop.create_server(
                lambda: NodeConnection(self), host, port, ssl=context
            )
        except (OSError, ValueError) as problem:
            raise SettingsError(f"cannot listen on {settings.address}: {problem}") from problem

    async def _send_own_messages(self) -> None:
        """Send the keep-alives and sign-offs that the behaviour asks for, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            behaviour, now_ms = self._behaviour, 1000 * self._loop.time()
            if behaviour.silence == "all":
                continue
            for each in tuple(self.connections):
                if 0 < behaviour.keep_alive_ms <= now_ms - each.kept_alive_ms:
                    each.kept_alive_ms = now_ms
                    each.write(add_length_prefix(b"", self._settings.profile.framing))
                if 0 < behaviour.sign_off_ms <= now_ms - each.opened_ms and not each.is_signed_off:
                    each.is_signed_off = True
                    each.write(iso8583.encode_sign_off(wall_ms(), self.table))

    def _update_behaviour(self) -> None:
        """Apply the changes in the data folder, if they are new. Invalid ones are only logged."""
        if (changes := read_changes(self._folder)) == self._changes:
            return
        self._changes = changes
        try:
            self._behaviour = behaviour = apply_changes(self._settings.behaviour, changes)
        except SettingsError as problem:
            self._log("behaviour", f"unchanged: {problem}")
            return
        self._books.detects_duplicates = behaviour.detects_duplicates
        self._books.remembers_reversals = behaviour.remembers_reversals
        self._books.decline_rate = behaviour.decline_rate
        self._books.is_in_cutover = behaviour.cutover
        self._books.defer_rate = behaviour.defer_rate
        self._books.reject_rate = behaviour.reject_rate
        self._log(
            "behaviour", repr(behaviour), {"settings": msgspec.json.encode(behaviour).decode()}
        )
        for connection in tuple(self.connections):
            connection.apply_cuts(behaviour)

    def handle_messages(self, connection: NodeConnection, frames: FrameReader) -> None:
        """Handle every complete message that a connection has received, and write the entries."""
        if self._write_error is not None:
            return
        try:
            self._update_behaviour()
            while self._handle_next(connection, frames):
                pass
            if entries := self._books.entries:
                self._booked += len(entries)
                self._needs_sync.set()
                self._file.append(entries)
                entries.clear()
        except OSError as problem:
            self._write_error = problem
            self._needs_sync.set()

    def _handle_next(self, connection: NodeConnection, frames: FrameReader) -> bool:
        """Decide one message, and schedule its response. Return False if none is complete."""
        try:
            if (message := frames.read_message()) is None:
                return False
            if not message or (fields := self.table.unpack(message))["t"] == "0810":
                return True  # a keep-alive, or the response to a sign-off
            request = iso8583.decode_request(fields, self._settings.profile)
        except FramingLost as problem:
            self._log("invalid-message", str(problem))
            connection.abort()
            return False
        except InvalidMessage as problem:
            if (now := self._loop.time()) >= self._next_log_at:
                self._next_log_at = now + LOG_INTERVAL_S
                self._log("invalid-message", str(problem))
            return True
        behaviour = self._behaviour
        if request.kind is Kind.SIGN_ON:
            connection.node = request.terminal
            connection.apply_cuts(behaviour)
        if connection.is_cut:
            return True
        if request.kind in NETWORK_KINDS:
            share = behaviour.skipped_echoes if request.kind is Kind.ECHO else 0
            if behaviour.silence != "all" and not (share and self._random() < share):
                response = self._books.handle(request, wall_ms())
                connection.write(iso8583.encode_response(response, fields, self.table))
        elif behaviour.silence == "none" and self._random() >= behaviour.lost_requests:
            response = self._books.handle(request, wall_ms())
            if self._random() >= behaviour.lost_responses:
                delay_s = (behaviour.latency_ms + behaviour.jitter_ms * self._random()) / 1000
                frame = iso8583.encode_response(response, fields, self.table)
                # A duplicate has no entry of its own, but its first one may not be durable yet.
                position = self._booked + len(self._books.entries)
                self._loop.call_later(delay_s, self._respond, connection, frame, position)
        return True

    def _respond(self, connection: NodeConnection, frame: bytes, position: int) -> None:
        """Send a response as soon as the first `position` entries are durable."""
        if position <= self._synced:
            connection.write(frame)
        else:
            self._awaiting_sync.append((connection, frame, position))

    async def _sync_continuously(self) -> None:
        """Sync the books after each write, and release the responses. Raises `OSError`."""
        while True:
            await self._needs_sync.wait()
            latency_s = self._behaviour.latency_ms / 1000
            await asyncio.sleep(min(latency_s * SYNC_DELAY_SHARE, SYNC_DELAY_MAX_S))
            self._needs_sync.clear()
            if self._write_error is not None:
                raise self._write_error
            booked = self._booked
            await asyncio.to_thread(self._file.sync)
            self._synced = booked
            awaiting, self._awaiting_sync = self._awaiting_sync, []
            for response in awaiting:
                self._respond(*response)


class NodeConnection(asyncio.Protocol):
    """The test acquirer's end of one node's connection."""

    def __init__(self, server: AcquirerServer) -> None:
        self.node = ""
        """The name in its sign-on."""
        self.is_cut = False
        self._server = server
        self._incoming = FrameReader(server.table.profile.framing)
        self.opened_ms = self.kept_alive_ms = 1000 * asyncio.get_running_loop().time()
        self.is_signed_off = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection."""
        self._transport = cast(asyncio.Transport, transport)
        self._outgoing = FrameWriter(self._transport)
        self._server.connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the connection. What it requested stays booked."""
        self._server.connections.discard(self)

    def data_received(self, data: bytes) -> None:
        """Pass the received messages to the server."""
        self._incoming.feed(data)
        self._server.handle_messages(self, self._incoming)

    def write(self, frame: bytes) -> None:
        """Send a frame, or end the connection if the node has stopped reading."""
        if not self.is_cut and not self._outgoing.write(frame):
            self.abort()

    def apply_cuts(self, behaviour: Behaviour) -> None:
        """Reset or silence the connection if `behaviour` cuts its node's line."""
        is_refused = self.node in behaviour.refused_nodes.split()
        self.is_cut = is_refused or self.node in behaviour.silent_nodes.split()
        if is_refused:
            self.abort()

    def abort(self) -> None:
        """Close the connection at once."""
        self._transport.abort()
