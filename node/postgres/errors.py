"""The PostgreSQL engine's errors. Importable without psycopg."""

from __future__ import annotations


class DatabaseError(Exception):
    """The database cannot be used. The message is one line, and never contains a password."""


class CommitInDoubt(DatabaseError):
    """COMMIT was sent, but not confirmed as durable. The transaction may or may not survive."""
