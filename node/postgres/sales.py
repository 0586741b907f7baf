"""Reads one merchant's business day for the sales site, from a standby server if one is current."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from node.postgres.snapshot import snapshot_on
from node.postgres.standby import connect_for_reading
from node.storage.sales import MerchantDay


@contextmanager
def open_day(dsn: str, primary_dsn: str, merchant: str, day: int) -> Iterator[MerchantDay]:
    """Open a merchant's business day on a standby or the primary. Raises `DatabaseError`."""
    with (
        connect_for_reading(dsn, primary_dsn) as (connection, may_be_behind),
        snapshot_on(connection) as snapshot,
        closing(snapshot.payments_of(merchant, day)) as records,
    ):
        yield MerchantDay(snapshot, snapshot.stamp_ms, records, may_be_behind)
