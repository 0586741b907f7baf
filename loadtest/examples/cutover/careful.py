"""The careful procedure: drain the old database, wait for the copy, and only then switch."""

from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

from kessai import Commands, Outcome, Payment, Reply
from loadtest.examples.postgres.new import New


class Careful(New):
    """The `postgres` example's client, in new.py, connected to the database that serves."""

    dsn_file = Path("state/service.dsn")  # stands for a DNS name or a virtual address
    recover_s = 20

    # Without `repair`, these are planned operations.
    faults: ClassVar[Mapping[str, Commands]] = {
        "cutover": Commands("./ctl move new", healthy="./ctl healthy", active="./ctl serves new"),
        "rollback": Commands("./ctl move old", healthy="./ctl healthy", active="./ctl serves old"),
    }

    def pay(self, payment: Payment) -> Reply:
        """Note the database that answered, so that the report can name it."""
        super().pay(payment)
        return Reply(Outcome.APPROVED, note=self.database.info.dbname)
