"""Connection strings: validation, safe defaults, and errors that reveal no password."""

from __future__ import annotations

import os
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, TypeAlias

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from node.postgres.errors import CommitInDoubt, DatabaseError

Connection: TypeAlias = psycopg.Connection[tuple[Any, ...]]

SESSION_SETUP: Final = """
SET search_path = kessai; SET synchronous_commit = on; SET statement_timeout = 0;
SET default_transaction_isolation = 'read committed'; SET client_min_messages = warning;
SET client_encoding = 'UTF8'; SET jit = off
"""
"""Overrides whatever the server, database or role has configured."""

_SECRETS: Final = frozenset(
    {"password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key"}
)
_DEFAULTS: Final = {
    "connect_timeout": "2",
    "fallback_application_name": "kessai",
    "load_balance_hosts": "random",  # a deposed primary may still accept connections
    "keepalives_idle": "10",
    "keepalives_interval": "2",
}
_ATTEMPT: Final = re.compile(
    r"(?m)^- host: '?(.*?)'?, port: (?:None|'(.*?)'), hostaddr: \S+: "
    r"(?:.*?to server .*? failed: )?(.*)"
)
_STANDBYS: Final = """
SELECT current_setting('synchronous_standby_names'), string_agg(application_name, ', ' ORDER BY pid)
FROM pg_stat_replication
"""
_MALFORMED: Final = (
    "the DSN is not a valid libpq connection string: "
    "expected `host=HOST port=PORT dbname=NAME user=ROLE`, `service=NAME` or a postgresql:// URI"
)


def check_dsn(dsn: str) -> dict[str, str]:
    """Parse a DSN. Raises `DatabaseError`, which never quotes it, if it is unusable."""
    try:
        options = {key: str(value) for key, value in conninfo_to_dict(dsn).items()}
    except (psycopg.Error, UnicodeError):
        raise DatabaseError(_MALFORMED) from None
    # libpq takes part of a URI's password for the port or path if it has an unescaped slash.
    if _SECRETS & options.keys() or re.search(r"(?i)://[^/@]*:[^=]*@|password\s*=", dsn):
        raise DatabaseError(
            "the DSN must not contain a password, because it is copied into settings and evidence: "
            "use a password file (`passfile=PATH` or ~/.pgpass) or a service file"
        )
    if not options or "\0" in dsn or not re.fullmatch(r"[0-9,]*", options.get("port", "")):
        raise DatabaseError(_MALFORMED)
    return options


def with_defaults(dsn: str, *, primary: bool = True) -> str:
    """Add Kessai's defaults for the options that `dsn` does not set."""
    options = _DEFAULTS | check_dsn(dsn)
    if primary:
        options["target_session_attrs"] = "read-write"
    hosts = options.get("hostaddr") or options.get("host") or os.environ.get("PGHOST", "")
    if not all(map(_is_local, hosts.split(","))) and "PGSSLMODE" not in os.environ:
        options.setdefault("sslmode", "verify-full")
    return make_conninfo("", **options)


def check_encryption(info: psycopg.ConnectionInfo) -> None:
    """Refuse opportunistic TLS to a remote server, which a service file gets by default."""
    mode = info.get_parameters().get("sslmode", "prefer")
    if mode in ("allow", "prefer") and not _is_local(info.hostaddr):
        raise DatabaseError(
            f"sslmode={mode} does not protect the connection to {info.host}: "
            "set sslmode=verify-full and sslrootcert"
        )


def route_of(info: psycopg.ConnectionInfo) -> dict[str, str]:
    """The options that narrow a DSN to this connection's server, with the same protection."""
    mode = info.get_parameters().get("sslmode", "prefer")
    return {"host": info.host, "hostaddr": info.hostaddr, "port": str(info.port), "sslmode": mode}


def _is_local(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host in ("", "localhost") or host.startswith(("/", "@"))


def _summarise(failure: str) -> str:
    """One cause per server. Sorted, so that retries in a random order are not new events."""
    attempts = _ATTEMPT.findall(failure)
    causes = sorted({f"{host}{port and ':'}{port}: {cause}" for host, port, cause in attempts})
    return " ".join(("; ".join(causes) or failure).split())


def _password_problem(dsn: str) -> str:
    """Why libpq found no password. It skips an unusable password file without an error."""
    if not (name := check_dsn(dsn).get("passfile")):
        return "add passfile=PATH to the DSN"
    file = Path(name).absolute()
    if not (os.access(file, os.R_OK) and file.is_file()):
        return f"the password file {file} is missing or unreadable"
    if file.stat().st_mode & 0o077:
        return f"the password file {file} needs mode 0600"
    return f"the password file {file} has no line for this host, port, database and user"


def describe(diagnostic: psycopg.errors.Diagnostic) -> str:
    """A server's message without its details, or "" if the error is not the server's."""
    if diagnostic.sqlstate == psycopg.errors.LockNotAvailable.sqlstate:
        return "lock timeout: an earlier commit may be waiting for a synchronous standby"
    return diagnostic.message_primary or ""


@contextmanager
def database_errors(dsn: str = "") -> Iterator[None]:
    """Convert psycopg's errors to `DatabaseError`, without the details that quote row data."""
    try:
        yield
    except psycopg.Error as problem:
        message = describe(problem.diag) or _summarise(str(problem))
        if dsn and "no password supplied" in message:
            message = f"{_password_problem(dsn)}: {message}"
        raise DatabaseError(f"PostgreSQL: {message}") from problem


@contextmanager
def connect(dsn: str, *, primary: bool = True) -> Iterator[Connection]:
    """A blocking autocommit connection for administration. Raises `DatabaseError`."""
    conninfo = with_defaults(dsn, primary=primary)
    with database_errors(dsn), psycopg.connect(conninfo, autocommit=True) as connection:
        check_encryption(connection.info)
        connection.execute(SESSION_SETUP)
        yield connection


@contextmanager
def confirmed_commit(connection: Connection, timeout_s: float) -> Iterator[None]:
    """A block that commits. Raises `CommitInDoubt` if the standbys do not acknowledge in time.

    No server timeout ends the wait for a standby, and cancelling it would publish the transaction.
    The connection is therefore shut down, and the server keeps waiting.
    """
    ((awaited, connected),) = connection.execute(_STANDBYS)
    warnings: list[str] = []
    connection.add_notice_handler(lambda notice: warnings.append(describe(notice)))
    with socket.socket(fileno=os.dup(connection.fileno())) as line:

        def abandon() -> None:
            warnings.append(
                f"no acknowledgement within {timeout_s} s: synchronous_standby_names = "
                f"'{awaited}', and the connected standbys are: {connected or 'none'}"
            )
            with suppress(OSError):
                line.shutdown(socket.SHUT_RDWR)

        timer = threading.Timer(timeout_s, abandon)
        timer.start()
        try:
            yield
        except psycopg.OperationalError as problem:
            warnings.append(describe(problem.diag) or "the connection was lost")
        finally:
            timer.cancel()
            timer.join()
    if warnings:  # a cancelled wait for the standbys is a success with a warning
        raise CommitInDoubt(f"a commit was not confirmed: PostgreSQL: {warnings[0]}")
