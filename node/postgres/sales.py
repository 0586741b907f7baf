"""Reads one merchant's business day for the sales site, from a standby server if one is up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from psycopg.conninfo import make_conninfo

from node.postgres.errors import DatabaseError
from node.postgres.snapshot import Snapshot, open_snapshot
from node.storage.sales import MerchantDay


@contextmanager
def open_day(dsn: str, merchant: str, day: int) -> Iterator[MerchantDay]:
    """Open a merchant's business day on a standby or the primary. Raises `DatabaseError`."""
    with ExitStack() as opened:

        def open_snapshot_on(server: str) -> Snapshot:
            """Open a ledger snapshot on a server of the given `target_session_attrs` type."""
            return opened.enter_context(
                open_snapshot(make_conninfo(dsn, target_session_attrs=server))
            )

        snapshot = open_snapshot_on("prefer-standby")
        if snapshot.is_disconnected():
            with suppress(DatabaseError):  # old figures with their time are better than none
                snapshot = open_snapshot_on("primary")
        records = opened.enter_context(closing(snapshot.payments_of(merchant, day)))
        yield MerchantDay(snapshot, snapshot.stamp_ms, records)
