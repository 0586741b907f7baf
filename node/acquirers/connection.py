"""The TLS connection to an acquirer."""

from __future__ import annotations

from node.acquirers.messages import Connection
from node.settings import Acquirer


async def connect_to_acquirer(acquirer: Acquirer) -> Connection:
    """Open a connection to an acquirer. Raises `OSError`, whose text names the cause."""
    raise ConnectionError(f"no ISO 8583 transport for {acquirer.address}")
