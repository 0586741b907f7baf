"""Reads one merchant's business day for the sales site, from a standby server if one is up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from psycopg.conninfo import make_conninfo

from node.postgres.snapshot import open_snapshot
from node.storage.sales import MerchantDay


@contextmanager
def open_day(dsn: str, merchant: str, day: int) -> Iterator[MerchantDay]:
    """An `OpenDay`, once `dsn` is bound. Raises `DatabaseError`."""
    with (
        open_snapshot(make_conninfo(dsn, target_session_attrs="prefer-standby")) as snapshot,
        closing(snapshot.payments_of(merchant, day)) as records,
    ):
        yield MerchantDay(snapshot, snapshot.stamp_ms, records)
