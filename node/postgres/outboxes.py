"""Finds the terminals with unanswered acquirer messages, outside the payment transactions."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from node.ledger.tables import EMPTY_OUTBOX, Table
from node.postgres.session import Session, ignore_warning

# It reads one row per terminal that has used an acquirer. A partial index on `value` would avoid
# that, but would also cost every update of a total or a balance an index write.
_FIND: Final = (
    b"SELECT coalesce(json_agg(key), '[]') FROM kessai.ledger "
    b"WHERE tab = '%b' AND value <> decode('%b', 'hex')"
)

_decode: Final = msgspec.json.Decoder(list[str]).decode


class OutboxFinder:
    """Scans table OUTBOX on its own connection. Its result is a hint, which is read again."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self._session: Session | None = None
        self._dsn = ""
        self._lock = asyncio.Lock()  # an operator's listing may coincide with a sweep

    async def find(self, dsn: str, table: Table, *, stays_connected: bool) -> list[str]:
        """List a table's keys, except those of empty outboxes. Raises `DatabaseError`.

        It disconnects if it finds none, unless it `stays_connected`.
        """
        async with self._lock:
            keys = await self._query(dsn, _FIND % (table.encode(), EMPTY_OUTBOX.hex().encode()))
            if not keys and not stays_connected:
                self.close()
            return keys

    async def _query(self, dsn: str, query: bytes) -> list[str]:
        """Run a query for keys, and disconnect after any failure."""
        if dsn != self._dsn:
            self.close()
        try:
            if self._session is None:
                self._session = await Session.open(dsn, self._timeout_ms, ignore_warning)
                self._dsn = dsn
            return _decode(*await self._session.execute(query))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Disconnect."""
        if self._session is not None:
            self._session.close()
            self._session = None
