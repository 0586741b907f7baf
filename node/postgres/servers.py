"""Chooses a server among those of a DSN, by asking each one for its state.

libpq's `target_session_attrs` trusts a parameter that is sent at login, and a connection pooler
repeats that parameter from before a promotion.
"""

import os
import re
import ssl
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from psycopg import pq
from psycopg.abc import ConnDict
from psycopg.conninfo import conninfo_to_dict, make_conninfo, timeout_from_conninfo

from node.postgres.errors import DatabaseError

READ_STATE: Final = b"""
SELECT CASE WHEN pg_is_in_recovery() THEN 'a standby'
    WHEN current_setting('transaction_read_only')::boolean THEN 'read-only' ELSE 'writable' END
"""

SYSTEM_CA_FILES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
)

_ANY: Final = ("writable", "read-only", "a standby")
_PREFERENCES: Final[dict[str, list[tuple[str, ...]]]] = {
    "any": [_ANY],
    "read-write": [("writable",)],
    "read-only": [("read-only", "a standby")],
    "primary": [("writable", "read-only")],
    "standby": [("a standby",)],
    "prefer-standby": [("a standby",), _ANY],
}
"""For each value of `target_session_attrs`, the states that each pass over the servers accepts."""

_INHERITED: Final = ("host", "hostaddr", "port", "target_session_attrs", "sslrootcert", "sslmode")
_LIBPQ_PREFIX: Final = re.compile(
    r"^(?:connection (?:failed|is bad): )?(?:.*?to server .*? failed: )?"
)


@dataclass(frozen=True, slots=True)
class Candidate:
    """One address of one server, and the states in which it is acceptable."""

    conninfo: str
    address: str
    states: Sequence[str]

    def check(self, state: str) -> None:
        """Raise `DatabaseError` unless the server's reported state (`READ_STATE`) is acceptable."""
        if state not in self.states:
            raise DatabaseError(f"the server is {state}")


class ServerSearch:
    """The candidates of one attempt to connect, and why each was passed over.

    The caller resolves the host names in `options`, with psycopg's blocking or asynchronous
    function, and gives each candidate `timeout_s` to connect and as long to report its state.
    """

    def __init__(self, conninfo: str) -> None:
        self.options = _effective_options(conninfo)
        wanted = str(self.options.get("target_session_attrs", "any"))
        if wanted not in _PREFERENCES:
            raise DatabaseError(f"target_session_attrs must be one of {', '.join(_PREFERENCES)}")
        self.options["target_session_attrs"] = "any"
        self.timeout_s = timeout_from_conninfo(self.options)
        self._passes = _PREFERENCES[wanted]
        self._causes: set[str] = set()

    def candidates(self, attempts: Sequence[ConnDict]) -> Iterator[Candidate]:
        """Yield the PostgreSQL servers to try to connect to, in order of preference."""
        for states in self._passes:
            for attempt in attempts:
                parts = (attempt.get("host") or attempt.get("hostaddr"), attempt.get("port"))
                address = ":".join(str(part) for part in parts if part)
                yield Candidate(make_conninfo("", **attempt), address, states)

    def record_skipped(self, candidate: Candidate, problem: Exception) -> None:
        """Record why a PostgreSQL server was skipped, for the connection error message."""
        first_line = str(problem).removeprefix("PostgreSQL: ").partition("\n")[0]
        self._causes.add(f"{candidate.address}: {_LIBPQ_PREFIX.sub('', first_line)}")

    def summary(self) -> str:
        """Join the reasons why each server was unusable into one line.

        They are sorted, so that retries in a random order are not new events.
        """
        return " ".join("; ".join(sorted(self._causes)).split())


def _effective_options(conninfo: str) -> ConnDict:
    """Return the DSN's options, including those from a service file or the environment.

    psycopg does not read service files, so it would give all their hosts one timeout.
    """
    # libpq applies its defaults, and rejects this value before it opens a socket.
    unusable = make_conninfo(conninfo, channel_binding="do-not-connect")
    parsed = pq.PGconn.connect_start(unusable.encode())
    values = {each.keyword.decode(): each.val for each in parsed.info}
    parsed.finish()
    options = conninfo_to_dict(conninfo)
    options.update({key: os.fsdecode(value) for key in _INHERITED if (value := values.get(key))})
    # With any other mode, libpq refuses `system` and says why.
    if (options.get("sslrootcert"), options.get("sslmode")) == ("system", "verify-full"):
        options["sslrootcert"] = _system_ca_file()
    return options


def _system_ca_file() -> str:
    """Return the path of the host's CA certificate file, or "system" if none is found.

    The OpenSSL in psycopg's wheel looks in a folder that does not exist.
    """
    files = filter(None, (ssl.get_default_verify_paths().cafile, *SYSTEM_CA_FILES))
    return next((file for file in files if Path(file).is_file()), "system")
