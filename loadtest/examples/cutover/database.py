"""One of the two databases, and the steps from which a cutover is made.

psycopg is slow to import, so only the methods that connect import it.
"""

import time
from typing import Any

from deploy.local.postgres import programs
from loadtest.examples import servers
from loadtest.examples.postgres.server import Server, run_as_postgres
from loadtest.examples.postgres.statements import TABLE

PASSWORD = servers.STATE / "password"
ROUTE = servers.STATE / "service.dsn"

SETTINGS = {
    **programs.LOCAL_PARAMETERS,
    "listen_addresses": servers.HOST,
    "shared_buffers": "16MB",
    "wal_level": "logical",
    "wal_retrieve_retry_interval": "100ms",  # also the least time between two workers' starts
}
SERVICE_SESSIONS = "FROM pg_stat_activity WHERE usename = 'service'"
# Standbys and change-data tools have rows too. A subscription connects under its own name.
HAS_REPLAYED = (
    "SELECT 1 FROM pg_stat_replication WHERE application_name = 'follower' AND replay_lsn >= %s"
)
REPLY_S = 0.1


class Database(Server):
    """The server "old" or "new", whose database has the same name."""

    def dsn(self, user: str, database: str = "") -> str:
        """Return a connection string."""
        address = f"{servers.HOST}:{servers.port_of(self.name)}/{database or self.name}"
        return f"postgresql://{user}:{PASSWORD.read_text()}@{address}?connect_timeout=2"

    def run(self, statement: str, *values: object, database: str = "") -> list[Any]:
        """Run a statement with `values` in its braces, and return its first column."""
        import psycopg.sql

        with psycopg.connect(self.dsn("postgres", database), autocommit=True) as connection:
            cursor = connection.execute(psycopg.sql.SQL(statement).format(*values))
            return [row[0] for row in cursor] if cursor.description else []

    def start(self) -> None:
        """Create and start the server, with an empty table that the service cannot reach yet."""
        postgres = programs.find()
        login = "--username=postgres", "--auth=scram-sha-256", f"--pwfile={PASSWORD.resolve()}"
        run_as_postgres(
            postgres.folder / "initdb", *login, "--no-locale", "-EUTF8", "-N", self.data
        )
        settings = {**SETTINGS, "port": servers.choose_port(self.name)}
        options = [f"--{name}={value}" for name, value in settings.items()]
        servers.start(self.name, postgres.command("postgres", "-D", self.data, *options))
        servers.wait_until(self._is_listening, f"the {self.name} server")
        self.run(f'CREATE DATABASE "{self.name}"', database="postgres")
        self.run(TABLE)
        self.run("CREATE ROLE service PASSWORD {}", PASSWORD.read_text())
        self.run("GRANT ALL ON charges TO service")
        self.run("CREATE PUBLICATION payments FOR TABLE charges")

    def _is_listening(self) -> bool:
        import psycopg

        try:
            return bool(self.run("SELECT true", database="postgres"))
        except psycopg.OperationalError:
            return False

    def follow(self, source: Database) -> None:
        """Copy each payment that `source` takes from now on."""
        self.run(
            "CREATE SUBSCRIPTION follower CONNECTION {} PUBLICATION payments "
            "WITH (copy_data = false)",
            source.dsn("postgres"),
        )

    def stop_following(self) -> None:
        """End the copy, whether or not it is complete."""
        self.run("DROP SUBSCRIPTION follower")

    def is_copied(self, within_s: float = 2) -> bool:
        """Wait until the follower has applied everything that is committed here by now."""
        import psycopg

        with psycopg.connect(self.dsn("postgres"), autocommit=True) as connection:
            position = connection.execute("SELECT pg_current_wal_lsn()::text").fetchone()
            deadline = time.monotonic() + within_s
            while not connection.execute(HAS_REPLAYED, position).fetchone():
                if time.monotonic() > deadline:
                    return False
                time.sleep(0.05)
        return True

    def open(self) -> None:
        """Send the service's new connections here."""
        self.run("ALTER ROLE service LOGIN")
        draft = ROUTE.with_suffix(".new")
        draft.write_text(self.dsn("service"))
        draft.replace(ROUTE)

    @property
    def is_serving(self) -> bool:
        """Whether the service's new connections come here."""
        return ROUTE.read_text() == self.dsn("service")

    def drain(self) -> None:
        """Admit no further payment, let those in flight finish, and close every connection."""
        import psycopg

        self.run("ALTER ROLE service NOLOGIN")
        with psycopg.connect(self.dsn("postgres")) as holder:
            holder.execute("LOCK TABLE charges IN EXCLUSIVE MODE")
            time.sleep(REPLY_S)
            while self.run(f"SELECT pg_terminate_backend(pid) {SERVICE_SESSIONS}"):
                time.sleep(0.01)
