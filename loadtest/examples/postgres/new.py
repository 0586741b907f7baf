"""The new system: PostgreSQL under Patroni, with synchronous replication."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import ClassVar

import psycopg

from kessai import Commands, Outcome, Payment, Reply, System
from loadtest.examples.postgres.statements import INSERT, LOCK_SALE, OTHER_REFUNDS, SELECT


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
