"""Chooses which of an acquirer's addresses a link uses, and returns to a preferred one (Q11)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Final

from msgspec.structs import replace

from node.acquirers.messages import (
    KEEP_ALIVE,
    MESSAGE_TYPE,
    SIGN_OFF,
    Connection,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.acquirers.tasks import Tasks
from node.ledger.services import APPROVED
from node.settings import Acquirer

RETURN_S: Final = 30.0
"""How often a link that uses a backup address tries the ones before it."""

TRIAL_ECHOES: Final = 5
"""How many echoes, one a second, such an address must answer before it gets any payment."""

LINGER_S: Final = 30.0
"""How long the former connection stays open beyond the acquirer's timeout, for late responses."""

USELESS_CONNECTIONS_MAX: Final = 2
"""After this many connections in a row that answered only the sign-on, the next address is used."""

_FIRST_TRIAL_SERIAL: Final = 800_000_250_000  # apart from the link's own, also in its last 6 digits


class AddressChooser:
    """Opens one link's connections. Event loop only.

    After a connection that had worked, it starts again with the first address. After a failed
    attempt, it takes the next one. `connect` opens a connection to the `address` of its argument.
    """

    def __init__(
        self,
        settings: Acquirer,
        connect: Callable[[Acquirer], Awaitable[Connection]],
        log: Callable[[str, str], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self.settings = settings
        self.in_use = ""
        """The address at which the link is signed on; empty while it connects."""
        self._latest: _MovableConnection | None = None
        self._connect = connect
        self._log = log
        self._clock_ms = clock_ms
        self._next = 0
        self._useless_connections = 0
        self._serials = count(_FIRST_TRIAL_SERIAL)

    async def connect(self) -> Connection:
        """Open a connection to the address whose turn it is. Raises `OSError`."""
        if self._latest is not None:  # after a sign-off, it may still be reading
            self._latest.stop_returning()
            if self.in_use:
                self._skip_useless_address(has_answered=self._latest.has_answered)
        addresses, self.in_use = self.settings.all_addresses, ""
        address, self._next = addresses[self._next], (self._next + 1) % len(addresses)
        connection = await self._open(address)
        if len(addresses) == 1 and not self.settings.sign_on_name:
            return connection
        self._latest = _MovableConnection(self, address, connection)
        return self._latest

    def _skip_useless_address(self, *, has_answered: bool) -> None:
        """Pass over the address in use if it keeps answering nothing but the sign-on."""
        self._useless_connections = 0 if has_answered else self._useless_connections + 1
        if self._useless_connections >= USELESS_CONNECTIONS_MAX:
            addresses = self.settings.all_addresses
            self._next = (addresses.index(self.in_use) + 1) % len(addresses)

    async def _open(self, address: str) -> Connection:
        """Open a connection to one address. Raises `OSError`."""
        return await self._connect(replace(self.settings, address=address, backup_addresses=()))

    def record_sign_on(self, address: str) -> None:
        """Note that the link is signed on at `address`, and log a change of address."""
        if self.in_use:
            self._log("acquirer", f"{self.settings.name}: returned to {address}")
        elif address != self.settings.address:
            self._log("acquirer", f"{self.settings.name}: using the backup address {address}")
        self.in_use, self._next = address, 0

    async def try_preferred(self) -> tuple[str, Connection] | None:
        """Return the first address before the one in use that passes a trial, signed on."""
        addresses = self.settings.all_addresses
        for address in addresses[: addresses.index(self.in_use)]:
            with suppress(OSError):
                return address, await self._run_trial(address)
        return None

    async def _run_trial(self, address: str) -> Connection:
        """Connect to an address, sign on and exchange some echoes. Raises `OSError`."""
        async with asyncio.timeout(self.settings.timeout_ms / 1000):
            connection = await self._open(address)
        try:
            await self._require_approval(connection, Kind.SIGN_ON)
            for _ in range(TRIAL_ECHOES):
                await asyncio.sleep(1.0)
                await self._require_approval(connection, Kind.ECHO)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _require_approval(self, connection: Connection, kind: Kind) -> None:
        """Send a sign-on or an echo, and raise `OSError` unless it is approved in time."""
        request = Request(kind, str(next(self._serials)), self._clock_ms())
        connection.send(_name_sign_on(request, self.settings))
        response = None
        async with asyncio.timeout(self.settings.timeout_ms / 1000):
            while response is None or (response.rrn != request.rrn and response is not SIGN_OFF):
                with suppress(InvalidMessage):
                    response = await connection.receive()
                await asyncio.sleep(0)  # a flood of messages must not hold the event loop
        if response.code != APPROVED:
            raise ConnectionError(f"refused with code {response.code}")


class _MovableConnection:
    """Implements `Connection`, and moves to a preferred address without the link noticing.

    New requests then go to the new address, while responses still arrive from the former one.
    """

    def __init__(self, chooser: AddressChooser, address: str, connection: Connection) -> None:
        self.has_answered = False
        """Whether anything but a sign-off or a refused echo has followed the sign-on."""
        self._chooser = chooser
        self._address = address
        self._current = connection
        self._open = [connection]
        self._tasks = Tasks()
        self._returning: asyncio.Task[None] | None = None
        self._sign_on_rrn: str | None = None
        self._inbox: asyncio.Queue[Response | InvalidMessage | OSError] | None = None

    def send(self, request: Request) -> None:
        """Queue a request without blocking. Raises `OSError` if the connection is unusable."""
        if request.kind is Kind.SIGN_ON and not self._chooser.in_use:
            self._sign_on_rrn = request.rrn
        self._current.send(_name_sign_on(request, self._chooser.settings))

    async def receive(self) -> Response:
        """Return the next response. Raises `InvalidMessage`, or `OSError` at the end."""
        if self._inbox is not None:
            if isinstance(received := await self._inbox.get(), Exception):
                raise received
            response = received
        else:
            response = await self._current.receive()
        if response.rrn == self._sign_on_rrn and response.code == APPROVED and self._open:
            self._sign_on_rrn = None
            self._on_signed_on()
        elif response is not SIGN_OFF:
            is_network = response.request_type == MESSAGE_TYPE[Kind.ECHO]
            self.has_answered |= response.code == APPROVED or not is_network
        return response

    def _on_signed_on(self) -> None:
        """Report the address and, if it is a backup, start to look for a way back."""
        self._chooser.record_sign_on(self._address)
        if self._address != self._chooser.settings.address:
            self._inbox = asyncio.Queue(1)
            self._tasks.start(self._fill_inbox(self._current))
            self._returning = self._tasks.start(self._return_to_preferred())

    def stop_returning(self) -> None:
        """Stay at the current address, because the link has given this connection up."""
        if self._returning is not None:
            self._returning.cancel()

    async def _fill_inbox(self, connection: Connection) -> None:
        """Pass on what a connection receives. The end of a former one is not the link's."""
        assert self._inbox is not None
        while True:
            try:
                response = await connection.receive()
                if connection is self._current or response not in (KEEP_ALIVE, SIGN_OFF):
                    await self._inbox.put(response)
            except InvalidMessage as problem:
                await self._inbox.put(problem)
            except OSError as problem:
                if connection is self._current:
                    await self._inbox.put(problem)
                return

    async def _return_to_preferred(self) -> None:
        """Try the earlier addresses periodically, and move to one that works, up to the first."""
        settings = self._chooser.settings
        while self._address != settings.address:
            await asyncio.sleep(RETURN_S)
            if (found := await self._chooser.try_preferred()) is not None:
                self._tasks.start(self._close_later(self._current))
                self._address, self._current = found
                self._open.append(self._current)
                self._tasks.start(self._fill_inbox(self._current))
                self._chooser.record_sign_on(self._address)

    async def _close_later(self, connection: Connection) -> None:
        """Close a former connection once no response is expected on it."""
        await asyncio.sleep(self._chooser.settings.timeout_ms / 1000 + LINGER_S)
        self._open.remove(connection)
        connection.close()

    def close(self) -> None:
        """Close every connection at once, and discard what they have not sent."""
        if not self._open:
            return
        self._tasks.cancel()
        while self._open:
            self._open.pop().close()
        waiting, self._inbox = self._inbox, None  # later calls get the connection's own error
        if waiting is not None and not waiting.full():
            waiting.put_nowait(ConnectionError("the connection was closed"))


def _name_sign_on(request: Request, settings: Acquirer) -> Request:
    """Return a request, with `sign_on_name` as its terminal if it is a sign-on."""
    is_sign_on = request.kind is Kind.SIGN_ON
    return replace(request, terminal=settings.sign_on_name) if is_sign_on else request
