"""Keeps the child processes of a batch to what the user confirmed.

A child reads its drill and the system file again, perhaps an hour after the confirmation. If one
was edited in the meantime, the child would inject faults that nobody has seen.
"""

from __future__ import annotations

import hashlib
from typing import Final

import click


class ConfirmedInputs:
    """The hashes of a command's inputs. A child accepts only those that its parent passed on."""

    def __init__(self, from_parent: str | None) -> None:
        self._from_parent = from_parent
        self._hashes: list[str] = []

    def add(self, name: str, content: bytes) -> str:
        """Record an input and return its hash. Raises `ClickException` if it was not confirmed."""
        digest = hashlib.sha256(content).hexdigest()
        if self._from_parent is not None and digest not in self._from_parent.split(","):
            raise click.ClickException(f"{name} has changed since it was confirmed")
        self._hashes.append(digest)
        return digest

    @property
    def child_options(self) -> dict[str, object]:
        """Return the option that passes the recorded hashes to a child."""
        return {"confirmed-sha256": ",".join(self._hashes) or None}


confirmed_option: Final = click.option(
    "--confirmed-sha256",
    "confirmed",
    hidden=True,
    callback=lambda _context, _option, value: ConfirmedInputs(value),
    help="In the child process of a batch: the hashes of the inputs that the user confirmed.",
)
