"""Keeps decoded merchant registry shards between transactions. No I/O."""

from collections.abc import Collection

from node.ledger.contracts import RegistryView
from node.ledger.tables import Table
from node.postgres.rows import Footprint, TransactionRows


class RowsMissing(Exception):
    """The transaction has not fetched all the rows that it needs, and must start again."""


class RegistryCache:
    """Every transaction reads the registry's head, and a changed head empties the cache."""

    def __init__(self) -> None:
        self._rows = TransactionRows(Footprint())
        self._view: RegistryView | None = None

    def view(self, rows: TransactionRows) -> RegistryView:
        """Return the cached merchant registry, refreshed from this transaction's rows.

        Its lookups may raise `RowsMissing`.
        """
        self._rows = rows
        self._view = (
            self._view.refreshed() if self._view else RegistryView(self._read_or_require_refetch)
        )
        return self._view

    def _read_or_require_refetch(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return merchant registry rows, or raise `RowsMissing` if any are not fetched yet."""
        found = self._rows.get(table, keys)
        if not self._rows.is_complete:
            raise RowsMissing  # the view would cache an unfetched shard as empty
        return found
