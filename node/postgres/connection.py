"""Connection strings: validation, safe defaults, and errors that reveal no password."""

import os
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_attempts, conninfo_to_dict, make_conninfo

from node.postgres.errors import CommitInDoubt, DatabaseError, DataDamaged
from node.postgres.servers import READ_STATE, Candidate, ServerSearch

type Connection = psycopg.Connection[tuple[Any, ...]]

SESSION_SETUP: Final = """
SET search_path = kessai; SET synchronous_commit = on; SET statement_timeout = 0;
SET default_transaction_isolation = 'read committed'; SET client_min_messages = warning;
SET client_encoding = 'UTF8'; SET jit = off;
SELECT count(set_config(name, '0', false)) FROM pg_settings
WHERE name IN ('transaction_timeout', 'idle_session_timeout')
"""
"""Overrides what the server, database or role has configured, if its version has the setting."""

USE_INDEX_ORDER: Final = "SET enable_seqscan = off; SET enable_bitmapscan = off"
"""Statistics lack the newest rows, and these plans would read a whole range for each page."""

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
_POOLING_ERRORS: Final = (
    psycopg.errors.DuplicatePreparedStatement.sqlstate,
    psycopg.errors.InvalidSqlStatementName.sqlstate,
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
    except psycopg.Error, UnicodeError:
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
    if not all(map(_is_local_host, hosts.split(","))) and "PGSSLMODE" not in os.environ:
        options.setdefault("sslmode", "verify-full")
    return make_conninfo("", **options)


def check_encryption(info: psycopg.ConnectionInfo) -> None:
    """Refuse opportunistic TLS to a remote server, which a service file gets by default."""
    mode = info.get_parameters().get("sslmode", "prefer")
    if mode in ("allow", "prefer") and not _is_local_host(info.hostaddr):
        raise DatabaseError(
            f"sslmode={mode} does not protect the connection to {info.host}: "
            "set sslmode=verify-full and sslrootcert"
        )


def route_of(info: psycopg.ConnectionInfo) -> dict[str, str]:
    """Return a connection's host, address, port and TLS mode as connection string options."""
    mode = info.get_parameters().get("sslmode", "prefer")
    return {"host": info.host, "hostaddr": info.hostaddr, "port": str(info.port), "sslmode": mode}


def _is_local_host(host: str) -> bool:
    """Whether a PostgreSQL host is this machine: a loopback address or a Unix socket."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host in ("", "localhost") or host.startswith(("/", "@"))


def _password_problem(dsn: str) -> str:
    """Explain why libpq found no password for a DSN.

    It skips an unusable password file without an error.
    """
    if not (name := check_dsn(dsn).get("passfile")):
        return "add passfile=PATH to the DSN"
    file = Path(name).absolute()
    if not (os.access(file, os.R_OK) and file.is_file()):
        return f"the password file {file} is missing or unreadable"
    if file.stat().st_mode & 0o077:
        return f"the password file {file} needs mode 0600"
    return f"the password file {file} has no line for this host, port, database and user"


def describe(diagnostic: psycopg.errors.Diagnostic) -> str:
    """Return a PostgreSQL error's message without its details, or "" for a client-side error."""
    if diagnostic.sqlstate == psycopg.errors.LockNotAvailable.sqlstate:
        return "lock timeout: an earlier commit may be waiting for a synchronous standby"
    if diagnostic.sqlstate in _POOLING_ERRORS:
        return f"{diagnostic.message_primary}: a connection pooler must be in session mode"
    return diagnostic.message_primary or ""


def depends_on_data(diagnostic: psycopg.errors.Diagnostic) -> bool:
    """Whether a PostgreSQL error is a data, constraint or corruption error."""
    code = diagnostic.sqlstate or ""
    return (
        diagnostic.severity_nonlocalized == "ERROR"
        and code.startswith(("22", "23", "XX"))  # data, constraint and corruption errors
        and code != psycopg.errors.SequenceGeneratorLimitExceeded.sqlstate
    )


def leaves_commit_in_doubt(notice: psycopg.errors.Diagnostic) -> bool:
    """Whether a warning says that a commit has stopped waiting for the standbys.

    Its text depends on `lc_messages`, and a cancelled wait has the generic SQLSTATE, so only the
    source location identifies it. A warning without a location might be that one.
    """
    return notice.source_file in (None, "syncrep.c")


@contextmanager
def database_errors() -> Iterator[None]:
    """Convert psycopg's errors to `DatabaseError`, without the details that quote row data."""
    try:
        yield
    except psycopg.Error as problem:
        message = describe(problem.diag) or " ".join(str(problem).split())
        kind = DataDamaged if depends_on_data(problem.diag) else DatabaseError
        raise kind(f"PostgreSQL: {message}") from problem


def no_server_error(dsn: str, search: ServerSearch) -> DatabaseError:
    """Build the error that explains why none of a DSN's servers could be used."""
    causes = search.summary()
    if "no password supplied" in causes:
        causes = f"{_password_problem(dsn)}: {causes}"
    return DatabaseError(f"PostgreSQL: {causes}")


@contextmanager
def connect(dsn: str, *, primary: bool = True) -> Iterator[Connection]:
    """Open a blocking autocommit connection for administration. Raises `DatabaseError`."""
    with database_errors(), _find_server(dsn, primary) as connection:
        connection.execute(SESSION_SETUP)
        yield connection


def _find_server(dsn: str, primary: bool) -> Connection:
    """Connect to the first acceptable server of a DSN. Raises `DatabaseError` if there is none."""
    search = ServerSearch(with_defaults(dsn, primary=primary))
    for candidate in search.candidates(conninfo_attempts(search.options)):
        try:
            return _connect_to_candidate(candidate, search.timeout_s)
        except (psycopg.Error, DatabaseError) as problem:
            search.record_skipped(candidate, problem)
    raise no_server_error(dsn, search)


def _connect_to_candidate(candidate: Candidate, timeout_s: float) -> Connection:
    """Connect to one candidate server, and check its encryption and state."""
    connection = psycopg.connect(candidate.conninfo, autocommit=True)
    try:
        check_encryption(connection.info)
        with _shut_down_on_timeout(connection, timeout_s) as expired:
            try:
                ((state,),) = connection.execute(READ_STATE)
            except psycopg.OperationalError:
                if expired.is_set():
                    raise DatabaseError(f"no response within {timeout_s} s") from None
                raise
        # Before `SESSION_SETUP`, a SQL_ASCII database returns bytes.
        candidate.check(os.fsdecode(state))
    except BaseException:
        connection.close()
        raise
    return connection


@contextmanager
def _shut_down_on_timeout(connection: Connection, timeout_s: float) -> Iterator[threading.Event]:
    """Shut a connection down if the block times out, and yield an event set on timeout."""
    expired = threading.Event()
    with socket.socket(fileno=os.dup(connection.fileno())) as line:

        def shut_down_socket() -> None:
            """Flag the timeout, and shut down the PostgreSQL socket to unblock the waiting call."""
            expired.set()
            with suppress(OSError):
                line.shutdown(socket.SHUT_RDWR)

        timer = threading.Timer(timeout_s, shut_down_socket)
        timer.start()
        try:
            yield expired
        finally:
            timer.cancel()
            timer.join()


@contextmanager
def confirmed_commit(connection: Connection, timeout_s: float) -> Iterator[None]:
    """Wrap a commit, and raise `CommitInDoubt` if the standbys do not acknowledge it in time.

    No server timeout ends the wait for a standby, and cancelling it would publish the transaction.
    The connection is therefore shut down, and the server keeps waiting.
    """
    ((awaited, connected),) = connection.execute(_STANDBYS)
    doubts: list[str] = []

    def on_notice(notice: psycopg.errors.Diagnostic) -> None:
        """Record a server warning that leaves the commit in doubt."""
        if leaves_commit_in_doubt(notice):
            doubts.append(describe(notice))

    connection.add_notice_handler(on_notice)
    with _shut_down_on_timeout(connection, timeout_s) as expired:
        try:
            yield
        except psycopg.OperationalError as problem:
            doubts.append(describe(problem.diag) or "the connection was lost")
    if expired.is_set():
        doubts.insert(
            0,
            f"no acknowledgement within {timeout_s} s: synchronous_standby_names = "
            f"'{awaited}', and the connected standbys are: {connected or 'none'}",
        )
    if doubts:
        raise CommitInDoubt(f"a commit was not confirmed: PostgreSQL: {doubts[0]}")
