"""The new system: PostgreSQL under Patroni, with synchronous replication."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import ClassVar

import psycopg

from loadtest.client.system import Commands, Outcome, Payment, System

# The primary key makes a retry harmless.
INSERT = "INSERT INTO charges (id, amount) VALUES (%s, %s) ON CONFLICT (id) DO NOTHING"
SELECT = "SELECT id, amount FROM charges WHERE starts_with(id, %s)"


class New(System):
    """A connection to whichever server is the primary."""

    dsn_file = Path("state/new.dsn")  # written by `./ctl up`; it names both servers
    on_unknown = "retry"
    timeout_s = 5
    faults: ClassVar[Mapping[str, Commands]] = {
        "primary": Commands("./ctl crash new", "./ctl restart new", healthy="./ctl healthy new"),
    }

    def __init__(self) -> None:
        self.database = psycopg.connect(
            self.dsn_file.read_text(), target_session_attrs="read-write", autocommit=True
        )

    def pay(self, payment: Payment) -> Outcome:
        self.database.execute(INSERT, [payment.id, payment.amount])
        return Outcome.APPROVED

    def charges(self, prefix: str) -> Iterable[tuple[str, int]]:
        return self.database.execute(SELECT, [prefix])

    def close(self) -> None:
        self.database.close()
