"""A throwaway PostgreSQL server on loopback, with optional streaming standbys."""

import hashlib
import hmac
import secrets
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Self

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from deploy.environment import child_environment
from deploy.local.postgres import programs
from deploy.local.program import Program
from tests.ports import free_port

_TIMEOUT_S: Final = 120.0


def _cheap_verifier(password: str) -> str:
    """Hash a password for SCRAM with one iteration. Each connection would repeat the usual 4,096.

    The setting `scram_iterations` does the same, but only from PostgreSQL 16.
    """
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, 1)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    parts = (b64encode(part).decode() for part in (salt, stored_key, server_key))
    return "SCRAM-SHA-256$1:{}${}:{}".format(*parts)


class PostgresServer:
    """Runs for the duration of a `with` block, and stops its standbys with it.

    `name` is also a standby's name in `synchronous_standby_names`. `parameters` are server
    settings, which standbys inherit. Every role needs a password; `passfile` supplies `password`
    for all of them.
    """

    def __init__(self, folder: Path, name: str = "primary", **parameters: str) -> None:
        self.name = name
        self.port = free_port()
        self.data = folder / name
        self.passfile = folder / "pgpass"
        self.program = Program(name, folder)
        self._folder = folder
        self._parameters = {**programs.LOCAL_PARAMETERS, "shared_buffers": "16MB", **parameters}
        self._programs = programs.find()
        self._standbys: list[PostgresServer] = []
        if not self.passfile.exists():
            folder.mkdir(parents=True, exist_ok=True)
            self.passfile.touch(0o600)
            self.passfile.write_text(f"*:*:*:*:{secrets.token_hex(16)}")
        self.password = self.passfile.read_text().rpartition(":")[2]

    def __enter__(self) -> Self:
        try:
            self._initdb()
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for standby in self._standbys:
            standby.__exit__()
        self.stop()

    def dsn(self, database: str = "postgres", user: str = "postgres") -> str:
        """A connection string that contains no password."""
        return make_conninfo(
            host="127.0.0.1",
            port=self.port,
            dbname=database,
            user=user,
            passfile=str(self.passfile),
            connect_timeout=int(_TIMEOUT_S),
        )

    def execute(self, query: Any, database: str = "postgres") -> list[tuple[Any, ...]]:
        """Runs a statement as the superuser, without waiting for standbys. Returns its rows."""
        local = "-c synchronous_commit=local"
        with psycopg.connect(self.dsn(database), autocommit=True, options=local) as connection:
            cursor = connection.execute(query)
            return cursor.fetchall() if cursor.description else []

    def create_database(self) -> str:
        """Creates an empty database and returns its DSN."""
        name = f"test_{secrets.token_hex(6)}"
        self.execute(f"CREATE DATABASE {name}")
        return self.dsn(name)

    def configure(self, **parameters: str) -> None:
        """Changes reloadable settings, and waits until new sessions have them."""
        for name, value in parameters.items():
            self.execute(sql.SQL("ALTER SYSTEM SET {} = {}").format(sql.Identifier(name), value))
        loaded = self.execute("SELECT pg_conf_load_time()")
        self.program.signal(signal.SIGHUP)
        self._wait(lambda: self.execute("SELECT pg_conf_load_time()") != loaded)

    def add_standby(self, name: str) -> PostgresServer:
        """Clones this server, and waits until the clone streams from it."""
        standby = PostgresServer(self._folder, name)
        self._standbys.append(standby)
        options = ("--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--no-manifest")
        self._run("pg_basebackup", "-d", self.dsn(), "-D", standby.data, *options)
        standby.start()
        streaming = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'"
        standby._wait(lambda: (name,) in self.execute(streaming))
        return standby

    def dump_schema(self, file: Path) -> Path:
        """Writes Kessai's schema and its rows to `file` with pg_dump, and returns `file`."""
        self._run("pg_dump", "-d", self.dsn(), "--schema=kessai", "--no-sync", "-f", file)
        return file

    def restore_schema(self, file: Path) -> None:
        """Replaces Kessai's schema with a file that `dump_schema` wrote."""
        options = ("-X", "--single-transaction", "-v", "ON_ERROR_STOP=1")
        self._run(
            "psql", "-d", self.dsn(), *options, "-c", "DROP SCHEMA kessai CASCADE", "-f", file
        )

    def promote(self) -> None:
        """Promote this standby to a primary."""
        assert self.execute("SELECT pg_promote()") == [(True,)]

    def start(self) -> None:
        """Starts the server, and waits until it accepts connections."""
        options = ("-h", "127.0.0.1", "-p", str(self.port), f"--cluster_name={self.name}")
        command = self._programs.command("postgres", "-D", self.data, *options)
        self.program.start(command, self._folder, child_environment())
        self._wait(self._accepts_connections)

    def stop(self) -> None:
        """Shuts down without a checkpoint, so the next `start` runs crash recovery."""
        self.program.signal(signal.SIGCONT)
        self.program.signal(signal.SIGQUIT)
        self.program.wait(_TIMEOUT_S)
        self.program.kill()

    def _initdb(self) -> None:
        password = self._folder / "password"
        password.touch(0o600)
        password.write_text(_cheap_verifier(self.password))
        self._run(
            *("initdb", "-D", self.data, "-U", "postgres", "-E", "UTF8", "--no-locale"),
            *("--auth=scram-sha-256", f"--pwfile={password}", "--no-sync", "--data-checksums"),
        )
        with (self.data / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in self._parameters.items())

    def _run(self, program: str, *arguments: str | Path) -> None:
        """Run a PostgreSQL program, and assert that it succeeds."""
        done = subprocess.run(
            self._programs.command(program, *arguments),
            cwd=self._folder,
            env={**child_environment(), "TZ": "UTC"},  # saves initdb a search of all time zones
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr

    def _accepts_connections(self) -> bool:
        try:
            return bool(self.execute("SELECT 1"))
        except psycopg.OperationalError:
            return False

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Poll until `condition` holds. Fail if the server exits or the timeout passes."""
        deadline = time.monotonic() + _TIMEOUT_S
        while not condition():
            assert self.program.running(), self.program.log_tail()
            assert time.monotonic() < deadline, self.program.log_tail()
            time.sleep(0.05)
