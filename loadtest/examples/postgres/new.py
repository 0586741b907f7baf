"""The new system: PostgreSQL under Patroni, with synchronous replication."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import ClassVar

import psycopg

from loadtest.client.system import Commands, Outcome, Payment, Reply, System

# The primary key makes a retry harmless. DO NOTHING would confirm a retry at once, even if the
# first attempt has not reached the standby yet. An update waits for the standby again.
INSERT = """
    INSERT INTO charges (id, amount, sale) VALUES (%s, %s, %s)
    ON CONFLICT (id) DO UPDATE SET amount = excluded.amount
"""
LOCK_SALE = "SELECT amount FROM charges WHERE id = %s FOR UPDATE"
OTHER_REFUNDS = "SELECT amount FROM charges WHERE sale = %s AND id <> %s"
TABLE = """
    CREATE TABLE charges (id text PRIMARY KEY, amount bigint NOT NULL, sale text);
    CREATE INDEX ON charges (sale)
"""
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

    def pay(self, payment: Payment) -> Outcome | Reply:
        self.database.execute(INSERT, [payment.id, payment.amount, None])
        return Outcome.APPROVED

    def refund(self, payment: Payment) -> Outcome:
        sale = payment.original_id
        with self.database.transaction():
            rows = self.database.execute(LOCK_SALE, [sale]).fetchall()
            rows += self.database.execute(OTHER_REFUNDS, [sale, payment.id]).fetchall()
            if sum(amount for (amount,) in rows) < payment.amount:
                return Outcome.DECLINED
            self.database.execute(INSERT, [payment.id, -payment.amount, sale])
        return Outcome.APPROVED

    def charges(self, prefix: str) -> Iterable[tuple[str, int]]:
        return self.database.execute(SELECT, [prefix])

    def close(self) -> None:
        self.database.close()
