"""An asynchronous PostgreSQL session that never cancels a query.

psycopg's cursors cancel the query when their task is cancelled, and a cancelled COMMIT becomes
visible without waiting for the standbys. This class therefore uses psycopg's libpq wrapper.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import psycopg
from psycopg import pq
from psycopg.conninfo import conninfo_attempts_async

from coordinator.runtime.addresses import join_address
from node.postgres.connection import (
    check_encryption,
    database_errors,
    depends_on_data,
    describe,
    leaves_commit_in_doubt,
    no_server_error,
    route_of,
    with_defaults,
)
from node.postgres.errors import DatabaseError, DataDamaged
from node.postgres.servers import READ_STATE, Candidate, ServerSearch

OnWarning = Callable[[str, str], None]
"""Gets the SQLSTATE and the text of each warning that leaves no commit in doubt."""


def ignore_warning(sqlstate: str, message: str) -> None:
    """Discard a warning of the server."""


class Session:
    """One connection to the primary. It can only be closed after an error, except `DataDamaged`."""

    def __init__(
        self, connection: psycopg.AsyncConnection[Any], timeout_ms: int, on_warning: OnWarning
    ) -> None:
        self.server = join_address(connection.info.host, connection.info.port)
        self.route = route_of(connection.info)
        self.doubts: list[str] = []
        """The warnings during the last `execute` that leave its commit in doubt."""
        self._on_warning = on_warning
        self._connection = connection
        self._pgconn = connection.pgconn
        self._escaping = pq.Escaping(connection.pgconn)
        self._timeout_ms = timeout_ms
        connection.add_notice_handler(self._on_notice)

    @classmethod
    async def open(cls, dsn: str, timeout_ms: int, on_warning: OnWarning) -> Session:
        """Connect. `timeout_ms` limits each `execute`. Raises `DatabaseError`."""
        with database_errors():
            search = ServerSearch(with_defaults(dsn))
            attempts = await conninfo_attempts_async(search.options)
        for candidate in search.candidates(attempts):
            try:
                session = await cls._connect_to_candidate(candidate, 1000 * search.timeout_s)
            except (psycopg.Error, DatabaseError) as problem:
                search.record_skipped(candidate, problem)
            else:
                session._timeout_ms = timeout_ms
                session._on_warning = on_warning
                return session
        raise no_server_error(dsn, search)

    @classmethod
    async def _connect_to_candidate(cls, candidate: Candidate, timeout_ms: int) -> Session:
        """Open a session to one candidate server, and check its encryption and state."""
        connection = await psycopg.AsyncConnection.connect(candidate.conninfo, autocommit=True)
        session = cls(connection, timeout_ms, ignore_warning)  # it may be the wrong server
        try:
            check_encryption(connection.info)
            (state,) = await session.execute(READ_STATE)
            candidate.check(state.decode())
        except BaseException:
            session.close()
            raise
        return session

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        """Save a PostgreSQL warning that a commit may be unreplicated; pass other notices on."""
        if leaves_commit_in_doubt(notice):
            self.doubts.append(_diagnostic_text(notice))
        else:
            self._on_warning(notice.sqlstate or "", _diagnostic_text(notice))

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
        self.doubts.clear()
        try:
            async with asyncio.timeout(self._timeout_ms / 1000):
                with database_errors():
                    self._pgconn.send_query(b";".join(statements))
                    while self._pgconn.flush():
                        await self._wait_for_socket(writing=True)
                    return await self._collect_results()
        except TimeoutError:
            raise DatabaseError(
                f"PostgreSQL at {self.server} did not respond within {self._timeout_ms} ms"
            ) from None

    async def _collect_results(self) -> list[bytes]:
        """Wait for the sent statements' results, and return the first value of each query."""
        values: list[bytes] = []
        damage = ""
        while True:
            while self._pgconn.is_busy():
                await self._wait_for_socket()
            result = self._pgconn.get_result()
            if result is None:
                if damage:  # raised only now, so that the session can take the next statement
                    raise DataDamaged(damage)
                return values
            if result.status == pq.ExecStatus.FATAL_ERROR:
                diagnostic = psycopg.errors.Diagnostic(result)
                if not depends_on_data(diagnostic):
                    raise DatabaseError(f"PostgreSQL: {_diagnostic_text(diagnostic)}")
                damage = f"PostgreSQL: {_diagnostic_text(diagnostic)}"
            if result.status == pq.ExecStatus.TUPLES_OK:
                values.append((result.ntuples and result.get_value(0, 0)) or b"null")

    async def _wait_for_socket(self, *, writing: bool = False) -> None:
        """Wait until the PostgreSQL socket is readable or, with `writing`, writable."""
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


def _diagnostic_text(diagnostic: psycopg.errors.Diagnostic) -> str:
    """Return a PostgreSQL error's message, or report a lost connection if it has none."""
    return describe(diagnostic) or "the connection was lost"
