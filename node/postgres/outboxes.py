"""Finds the terminals with unanswered acquirer messages, outside the payment transactions."""

from __future__ import annotations

from typing import Final

import msgspec

from node.ledger.tables import EMPTY_OUTBOX, Table
from node.postgres.session import Session, ignore_warning

# It reads one row per terminal that has used an acquirer. A partial index on `value` would avoid
# that, but would also cost every update of a total or a balance an index write.
_FIND: Final = (
    b"SELECT coalesce(json_agg(key), '[]') FROM kessai.ledger "
    b"WHERE tab = '%b' AND value <> decode('%b', 'hex')"
) % (Table.OUTBOX.encode(), EMPTY_OUTBOX.hex().encode())

_decode: Final = msgspec.json.Decoder(list[str]).decode


class OutboxFinder:
    """Scans table OUTBOX on its own connection. Its result is a hint, which is read again."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self._session: Session | None = None
        self._dsn = ""

    async def find(self, dsn: str) -> list[str]:
        """List the terminals whose outbox is not empty. Raises `DatabaseError`."""
        if dsn != self._dsn:
            self.close()
        try:
            if self._session is None:
                self._session = await Session.open(dsn, self._timeout_ms, ignore_warning)
                self._dsn = dsn
            return _decode(*await self._session.execute(_FIND))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Disconnect."""
        if self._session is not None:
            self._session.close()
            self._session = None
