"""Keeps what a user's `prepare` has returned, for every later attempt of that payment.

A payment is also sent again after the load, from another process, so the results are kept in a
file. It lies beside the log of the user's code and outside the evidence, as it may hold secrets.
"""

import os
import pickle
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

import apsw

from deploy.inputs.values import InputError
from kessai_client.system import Payment

_MAX_BYTES: Final = 1_000_000
"""Every payment's result is written to disk, and read again for each attempt."""


def encode(path: Path, prepared: object) -> bytes:
    """Return a result of `prepare` in the file at `path`, as it is kept. Raises `InputError`."""
    try:
        encoded = pickle.dumps(prepared)
    except Exception:
        raise InputError(
            f"{path}: prepare returned a {type(prepared).__name__} that cannot be pickled. Other "
            "instances and processes get it too, so return plain data, such as an id or a token"
        ) from None
    if len(encoded) > _MAX_BYTES:
        raise InputError(
            f"{path}: prepare returned {len(encoded):,} bytes, and the limit is {_MAX_BYTES:,}. "
            "Kessai stores the result of every payment, so return only an id or a token"
        )
    return encoded


class Preparations:
    """The results of one run, by the id of their sale or authorisation."""

    def __init__(self, files: Iterable[Path]) -> None:
        self._databases = [apsw.Connection(str(file)) for file in files]

    @classmethod
    def create(cls, log: Path, worker: int) -> Self:
        """Start the file of one process of the load. Raises `OSError`."""
        file = log.with_suffix(f".prepared-{worker}")
        os.close(os.open(file, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600))
        created = cls([file])
        created._databases[0].execute(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; "
            "CREATE TABLE prepared (id TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID"
        ).fetchall()
        return created

    @classmethod
    def open(cls, log: Path) -> Self:
        """Read what the processes on this machine have kept for the run with this log."""
        files = log.parent.iterdir() if log.parent.is_dir() else ()
        return cls(file for file in files if file.name.startswith(f"{log.stem}.prepared-"))

    def add(self, id_: str, value: bytes) -> None:
        """Keep a result. Raises `InputError`."""
        try:
            self._databases[0].execute("INSERT INTO prepared VALUES (?, ?)", (id_, value))
        except apsw.Error as problem:
            raise InputError(f"cannot keep the result of prepare: {problem}") from problem

    def attach(self, payment: Payment) -> Payment | None:
        """Return the payment with its own result, or its original's; None if there is none."""
        for database in self._databases:
            query = "SELECT value FROM prepared WHERE id = ?"
            if value := database.execute(query, (payment.original_id or payment.id,)).get:
                return replace(payment, prepared=pickle.loads(value))
        return None

    def close(self) -> None:
        """Close the files."""
        for database in self._databases:
            database.close()
