"""An asynchronous PostgreSQL session that never cancels a query.

psycopg's cursors cancel the query when their task is cancelled, and a cancelled COMMIT becomes
visible without waiting for the standbys. This class therefore uses psycopg's libpq wrapper.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import psycopg
from psycopg import pq

from coordinator.addresses import join_address
from node.postgres.connection import (
    check_encryption,
    database_errors,
    describe,
    route_of,
    with_defaults,
)
from node.postgres.errors import DatabaseError


class Session:
    """One connection to the primary. After any exception, it can only be closed."""

    def __init__(self, connection: psycopg.AsyncConnection[Any], timeout_ms: int) -> None:
        self.server = join_address(connection.info.host, connection.info.port)
        self.route = route_of(connection.info)
        self.warnings: list[str] = []
        """What the server warned of during the last `execute`."""
        self._connection = connection
        self._pgconn = connection.pgconn
        self._escaping = pq.Escaping(connection.pgconn)
        self._timeout_ms = timeout_ms
        connection.add_notice_handler(lambda notice: self.warnings.append(_text(notice)))

    @classmethod
    async def open(cls, dsn: str, timeout_ms: int) -> Session:
        """Connect. `timeout_ms` limits each `execute`. Raises `DatabaseError`."""
        with database_errors(dsn):
            connection = await psycopg.AsyncConnection.connect(with_defaults(dsn), autocommit=True)
        try:
            check_encryption(connection.info)
        except DatabaseError:
            await connection.close()
            raise
        return cls(connection, timeout_ms)

    def close(self) -> None:
        """Disconnect. An open transaction is rolled back, and a waiting COMMIT keeps waiting."""
        self._pgconn.finish()

    def literal(self, value: object) -> bytes:
        """Quote a string as an SQL literal, and any other value as a JSON literal."""
        text = value.encode() if isinstance(value, str) else msgspec.json.encode(value)
        return self._escaping.escape_literal(text)

    async def execute(self, *statements: bytes) -> list[bytes]:
        """Run statements in one round trip, and return the first value of each that has one.

        They travel as one message, so the server's idle timeout also covers a client that freezes
        halfway through sending. Raises `DatabaseError`.
        """
        self.warnings.clear()
        try:
            async with asyncio.timeout(self._timeout_ms / 1000):
                with database_errors():
                    self._pgconn.send_query(b";".join(statements))
                    while self._pgconn.flush():
                        await self._wait(writing=True)
                    return await self._results()
        except TimeoutError:
            raise DatabaseError(
                f"PostgreSQL at {self.server} did not respond within {self._timeout_ms} ms"
            ) from None

    async def _results(self) -> list[bytes]:
        values: list[bytes] = []
        while True:
            while self._pgconn.is_busy():
                await self._wait()
            result = self._pgconn.get_result()
            if result is None:
                return values
            if result.status == pq.ExecStatus.FATAL_ERROR:
                raise DatabaseError(f"PostgreSQL: {_text(psycopg.errors.Diagnostic(result))}")
            if result.status == pq.ExecStatus.TUPLES_OK:
                values.append((result.ntuples and result.get_value(0, 0)) or b"null")

    async def _wait(self, *, writing: bool = False) -> None:
        loop, ready, socket = asyncio.get_running_loop(), asyncio.Event(), self._pgconn.socket
        loop.add_reader(socket, ready.set)
        if writing:
            loop.add_writer(socket, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(socket)
            if writing:
                loop.remove_writer(socket)
        self._pgconn.consume_input()


def _text(diagnostic: psycopg.errors.Diagnostic) -> str:
    return describe(diagnostic) or "the connection was lost"
