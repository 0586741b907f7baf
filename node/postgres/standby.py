"""Chooses the server for a report: a standby that is current, or else the primary."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from psycopg.conninfo import make_conninfo

from node.postgres.connection import Connection, connect, database_errors
from node.postgres.errors import DatabaseError

_REPLAY_WAIT_S: Final = 0.2
_POLL_S: Final = 0.01

# A standby that follows no server may be on an abandoned timeline, whose positions mean nothing.
_HAS_REPLAYED: Final = """SELECT NOT pg_is_in_recovery()
OR pg_last_wal_replay_lsn() >= %s::pg_lsn AND EXISTS (SELECT FROM pg_stat_wal_receiver)"""


@contextmanager
def connect_for_reading(dsn: str) -> Iterator[tuple[Connection, bool]]:
    """Yield a connection, and whether its server may be behind. Raises `DatabaseError`.

    A standby that lacks any of the primary's commits is read only if no primary responds.
    """
    with ExitStack() as opened:

        def connect_to(server: str) -> Connection:
            """Connect to a server of the given `target_session_attrs` type."""
            conninfo = make_conninfo(dsn, target_session_attrs=server)
            return opened.enter_context(connect(conninfo, primary=False))

        connection, may_be_behind = connect_to("prefer-standby"), False
        if connection.execute("SELECT pg_is_in_recovery()").fetchall()[0][0]:
            may_be_behind = True
            with suppress(DatabaseError), database_errors():
                primary = connect_to("primary")
                if _catches_up(connection, primary):
                    primary.close()
                else:
                    connection = primary
                may_be_behind = False
        yield connection, may_be_behind


def _catches_up(standby: Connection, primary: Connection) -> bool:
    """Wait briefly, and return whether the standby has replayed what the primary has committed."""
    ((position,),) = primary.execute("SELECT pg_current_wal_flush_lsn()::text")
    deadline = time.monotonic() + _REPLAY_WAIT_S
    while not standby.execute(_HAS_REPLAYED, (position,)).fetchall()[0][0]:
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True
