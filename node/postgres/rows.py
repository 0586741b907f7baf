"""The rows of one transaction, held in memory while the ledger rules run. No I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from node.ledger.tables import DELETED, Table, terminal_of
from node.postgres.locks import GUARDS


@dataclass(slots=True)
class Footprint:
    """What a transaction locks and fetches: its rows, and whether it must run alone."""

    keys: defaultdict[Table, set[str]] = field(default_factory=lambda: defaultdict(set))
    exclusive: bool = False


class TransactionRows:
    """A `LedgerStorage` over the rows that were fetched for a footprint.

    Any access outside the footprint extends it and clears `is_complete`. The results are then void,
    and the transaction must start again. No rule can thus use a row without holding its lock.
    """

    def __init__(
        self, footprint: Footprint, fetched: Iterable[tuple[Table, str, bytes]] = ()
    ) -> None:
        self.is_complete = True
        self.fetched: defaultdict[Table, dict[str, bytes]] = defaultdict(dict)
        self.changed: defaultdict[Table, dict[str, bytes]] = defaultdict(dict)
        self._footprint = footprint
        for table, key, value in fetched:
            self.fetched[table][key] = value

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return fetched or changed rows, and note missing keys for the retry to lock and fetch."""
        self._extend_footprint(table, keys)
        layers = (self.fetched[table], self.changed.get(table))
        found = {key: rows[key] for rows in layers if rows for key in keys if key in rows}
        for key, value in self.changed.get(table, {}).items():
            if value == DELETED:
                found.pop(key, None)
        return found

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Buffer changed ledger rows, and note the locks that the transaction needs for them."""
        if table not in GUARDS:
            self._require_exclusive()
        elif table in (Table.CLOSING, Table.DECISION):  # new rows, with keys unknown in advance
            if not self._footprint.exclusive:
                self._extend_footprint(Table.TOTAL, [terminal_of(key) for key, _ in rows])
        else:
            self._extend_footprint(table, [key for key, _ in rows])
        self.changed[table].update(rows)

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Raise `TypeError`, because a transaction reads only by key."""
        raise TypeError("a transaction reads only by key: use a snapshot")

    def _extend_footprint(self, table: Table, keys: Collection[str]) -> None:
        """Add keys to the rows that this transaction locks and reads; flag a retry if new."""
        covered = self._footprint.keys[table]
        if not covered.issuperset(keys):
            covered.update(keys)
            self.is_complete = False

    def _require_exclusive(self) -> None:
        """Request a lock on the whole ledger, and flag a retry if the transaction lacks it."""
        self.is_complete &= self._footprint.exclusive
        self._footprint.exclusive = True
