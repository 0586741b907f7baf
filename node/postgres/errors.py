"""The PostgreSQL engine's errors. Importable without psycopg."""

from collections.abc import Sequence

from node.ledger.tables import Table


class DatabaseError(Exception):
    """The database cannot be used. The message is one line, and never contains a password."""


class CommitInDoubt(DatabaseError):
    """COMMIT was sent, but not confirmed as durable. The transaction may or may not survive."""


class DataDamaged(DatabaseError):
    """The transaction failed because of the rows that it used, and wrote nothing.

    Transactions on other rows can succeed. `rows` lists the damaged ones, if they are known.
    """

    def __init__(self, message: str, rows: Sequence[tuple[Table, str]] = ()) -> None:
        super().__init__(message)
        self.rows = rows
