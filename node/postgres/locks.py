"""Maps ledger rows to the advisory locks that guard them. No I/O.

A transaction takes its node's lock, then `LEDGER_LOCK`, then row locks in ascending order, so there
are no deadlocks. Two names with the same hash only share a lock.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final
from zlib import crc32

from node.ledger.tables import Table, terminal_of

LEDGER_LOCK: Final = int.from_bytes(b"KES0") << 32
"""Shared by payments. Control commands, migrations and imports hold it exclusively."""

_NODE_LOCKS: Final = int.from_bytes(b"KES1") << 32
_ROW_LOCKS: Final = int.from_bytes(b"KES2") << 32

GUARDS: Final[dict[Table, Callable[[str], str]]] = {
    Table.RECORD: terminal_of,
    Table.TOTAL: str,
    Table.OWNER: str,
    Table.OUTBOX: str,
    Table.CLOSING: terminal_of,
    Table.DECISION: terminal_of,
    Table.BALANCE: str,
    Table.CLAIM: lambda key: terminal_of(key.partition("/")[2]),
}
"""For each table that payments write: the terminal or account whose lock guards a key.

Any other table may be read under the shared `LEDGER_LOCK`, and written under the exclusive one.
"""


def node_lock(node: str) -> int:
    """Return the id of the PostgreSQL advisory lock for this node name.

    The lock makes a node wait for its own abandoned transaction.
    """
    return _NODE_LOCKS | crc32(node.encode())


def row_locks(keys: Mapping[Table, Collection[str]]) -> list[int]:
    """Return the advisory lock ids that guard the given ledger keys, in locking order.

    A row is guarded whether or not it exists.
    """
    names: set[str] = set()
    for table, guard in GUARDS.items():
        names.update(map(guard, keys.get(table, ())))
    return sorted(_ROW_LOCKS | crc32(name.encode()) for name in names)
