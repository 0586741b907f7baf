"""Chooses the server for a report: a standby that is current, or else the primary."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from psycopg.conninfo import make_conninfo

from node.postgres.connection import Connection, connect, database_errors
from node.postgres.errors import DatabaseError

_REPLAY_WAIT_S: Final = 0.2
_POLL_S: Final = 0.01

# A position means nothing on an abandoned timeline. A standby may be on one if it follows no
# server, or a deposed primary.
_HAS_REPLAYED: Final = """SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn
AND EXISTS (SELECT FROM pg_stat_wal_receiver WHERE received_tli = %s)"""

_TIMELINE_DIGITS: Final = 8
"""The name of a WAL file starts with its timeline, in this many hexadecimal digits."""


@contextmanager
def connect_for_reading(dsn: str, primary_dsn: str) -> Iterator[tuple[Connection, bool]]:
    """Yield a connection, and whether its server may be behind. Raises `DatabaseError`.

    `primary_dsn` names the server on which this node has just committed, and is empty if it could
    not. Any other server that accepts writes may be a deposed primary. A server that may lack one
    of the primary's commits is read only if the primary does not respond.
    """
    with ExitStack() as opened:
        conninfo = make_conninfo(dsn, target_session_attrs="prefer-standby")
        connection = opened.enter_context(connect(conninfo, primary=False))
        may_be_behind = True
        if primary_dsn:
            with suppress(DatabaseError), database_errors():
                primary = opened.enter_context(connect(primary_dsn))
                if _is_standby(connection) and _catches_up(connection, primary):
                    primary.close()
                else:
                    connection.close()
                    connection = primary
                may_be_behind = False
        yield connection, may_be_behind


def _is_standby(server: Connection) -> bool:
    return bool(server.execute("SELECT pg_is_in_recovery()").fetchall()[0][0])


def _catches_up(standby: Connection, primary: Connection) -> bool:
    """Wait briefly, and return whether the standby has replayed what the primary has committed."""
    ((position, wal_file),) = primary.execute(
        "SELECT lsn::text, pg_walfile_name(lsn) FROM pg_current_wal_flush_lsn() lsn"
    )
    timeline = int(wal_file[:_TIMELINE_DIGITS], 16)
    deadline = time.monotonic() + _REPLAY_WAIT_S
    while not standby.execute(_HAS_REPLAYED, (position, timeline)).fetchall()[0][0]:
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True
