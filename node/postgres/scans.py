"""Scans tables outside the payment transactions: for acquirer messages, and for the archiver."""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from node.ledger.tables import EMPTY_OUTBOX, Table
from node.postgres.connection import SESSION_SETUP, USE_INDEX_ORDER
from node.postgres.session import Session, ignore_warning

# It reads one row per terminal that has used an acquirer. A partial index on `value` would avoid
# that, but would also cost every update of a total or a balance an index write.
_FIND: Final = (
    b"SELECT coalesce(json_agg(key), '[]') FROM kessai.ledger "
    b"WHERE tab = '%b' AND value <> decode('%b', 'hex')"
)
_RANGE: Final = b"""
SELECT coalesce(json_agg(ARRAY[key, encode(value, 'hex')] ORDER BY key), '[]') FROM (
    (SELECT key, value FROM kessai.ledger
    WHERE tab = %(table)b AND key > %(after)b AND key < %(end)b ORDER BY key LIMIT %(limit)d)
    UNION ALL
    (SELECT key, record FROM kessai.payments
    WHERE %(table)b = 'record' AND key > %(after)b AND key < %(end)b ORDER BY key LIMIT %(limit)d)
    ORDER BY key LIMIT %(limit)d
) found"""

_decode_keys: Final = msgspec.json.Decoder(list[str]).decode
_decode_rows: Final = msgspec.json.Decoder(list[tuple[str, str]]).decode


class TableScanner:
    """Scans on its own connection. Its results are hints, which a transaction reads again."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self._session: Session | None = None
        self._dsn = ""
        self._lock = asyncio.Lock()  # an operator's listing may coincide with a sweep

    async def find(self, dsn: str, table: Table, *, stays_connected: bool) -> list[str]:
        """List a table's keys, except those of empty outboxes. Raises `DatabaseError`.

        It disconnects if it finds none, unless it `stays_connected`.
        """
        query = _FIND % (table.encode(), EMPTY_OUTBOX.hex().encode())
        async with self._lock:
            keys = _decode_keys(await self._query(dsn, lambda session: query))
            if not keys and not stays_connected:
                self.close()
            return keys

    async def read_range(
        self, dsn: str, table: Table, after: str, end: str, limit: int
    ) -> dict[str, bytes]:
        """Return the first `limit` rows with `after` < key < `end`. Raises `DatabaseError`."""

        def build_query(session: Session) -> bytes:
            """Quote the arguments into the statement."""
            texts = {b"table": table.value, b"after": after, b"end": end}
            literals = {name: session.literal(text) for name, text in texts.items()}
            return _RANGE % {**literals, b"limit": limit}

        async with self._lock:
            rows = _decode_rows(await self._query(dsn, build_query))
        return {key: bytes.fromhex(value) for key, value in rows}

    async def _query(self, dsn: str, build_query: Callable[[Session], bytes]) -> bytes:
        """Run a query for one value, and disconnect after any failure."""
        if dsn != self._dsn:
            self.close()
        try:
            if self._session is None:
                self._session = await Session.open(dsn, self._timeout_ms, ignore_warning)
                self._dsn = dsn
                await self._session.execute(SESSION_SETUP.encode())
                await self._session.execute(USE_INDEX_ORDER.encode())
            (value,) = await self._session.execute(build_query(self._session))
        except BaseException:
            self.close()
            raise
        return value

    def close(self) -> None:
        """Disconnect."""
        if self._session is not None:
            self._session.close()
            self._session = None
