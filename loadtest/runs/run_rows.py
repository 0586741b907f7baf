"""Reads the ledger rows of one run by their keys, so that the rest of the ledger costs nothing.

Every row that a run can change has a key that starts with one of its terminals, or is that of one
of its accounts. Neighbouring keys are asked for together, which can bring along other clients'
rows: at most one page for each key. `RunScope.filter` drops those.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, Self

from kessai_wire.services import KEEPS_ACCOUNT
from loadtest.client.history import History
from node.ledger.forward import account_forward_key
from node.ledger.horizon import HORIZON_KEY, read_horizon
from node.ledger.tables import Table, account_key

ReadPage = Callable[[Table, str, str], Mapping[str, bytes]]
"""Returns the first rows of a table between two keys, both of which are left out."""

_Span = tuple[str, str]

_LAST_CHARACTER: Final = "\U0010ffff"
_ROWS_PER_RANGE: Final = 200  # of the tables with one row for each key, this fills a node's reply

_TERMINALS_PER_RANGE: Final = 16
"""A PostgreSQL node of an earlier release may read a whole range again for each page."""


@dataclass(frozen=True, slots=True)
class RunKeys:
    """A run's terminals, and the keys of its accounts in table BALANCE. Both are sorted."""

    terminals: Sequence[str]
    accounts: Sequence[str]

    @classmethod
    def of(cls, history: History) -> Self:
        """Collect the keys from a run's requests."""
        requests = (intent.request for intent in history.intents)
        accounts = (
            account_key(each.service, each.card_token)
            for each in requests
            if each.service in KEEPS_ACCOUNT
        )
        terminals = sorted({intent.request.terminal for intent in history.intents})
        return cls(terminals, history.scratch.sort(accounts, str))


class RunRows:
    """A read-only `LedgerStorage` with a run's rows, in which the `unread` tables are empty."""

    def __init__(self, read_page: ReadPage, keys: RunKeys, unread: Collection[Table] = ()) -> None:
        self._read_page = read_page
        self._keys = keys
        self._unread = unread

    def get(self, table: Table, keys: Collection[str]) -> dict[str, bytes]:
        """Return the rows that exist among `keys`."""
        return {key: row for key, row in self._read_keys(table, sorted(keys)) if key in keys}

    def put(self, table: Table, rows: Sequence[tuple[str, bytes]]) -> None:
        """Raise `TypeError`."""
        raise TypeError("these rows are for reading")

    def scan(self, table: Table) -> Iterator[tuple[str, bytes]]:
        """Yield the run's rows of a table in key order, and some that lie between them."""
        terminals, accounts = self._keys.terminals, self._keys.accounts
        if table in self._unread:
            return iter(())
        match table:
            case Table.RECORD | Table.CLOSING | Table.DECISION:
                return self._read_below(table, terminals)
            case Table.TOTAL | Table.OUTBOX:
                return self._read_keys(table, terminals)
            case Table.BALANCE:
                return self._read_keys(table, accounts)
            case Table.HORIZON:
                return self._read_keys(table, [HORIZON_KEY])
            case Table.FORWARD if read_horizon(self).removed:
                return chain(
                    self._read_keys(table, map(account_forward_key, accounts)),
                    self._read_below(table, [f"closings:{each}" for each in terminals]),
                    self._read_below(table, [f"period:{each}" for each in terminals]),
                )
        return iter(())

    def _read_keys(self, table: Table, keys: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        """Yield the rows with these sorted keys."""
        spans = ((_key_before(key), f"{key}\x01") for key in keys)
        return self._read_spans(table, spans, _ROWS_PER_RANGE)

    def _read_below(self, table: Table, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        """Yield the rows whose key starts with one of these names and a ".", which "/" follows."""
        spans = sorted((f"{name}.", f"{name}/") for name in names)
        return self._read_spans(table, iter(spans), _TERMINALS_PER_RANGE)

    def _read_spans(
        self, table: Table, spans: Iterator[_Span], per_range: int
    ) -> Iterator[tuple[str, bytes]]:
        """Yield each row in these sorted spans once, and skip ahead between two of them."""
        read_to = ""
        while group := list(islice(spans, per_range)):
            _, last_end = group[-1]
            for after, end in group:
                while read_to < end:
                    page = self._read_page(table, max(after, read_to), last_end)
                    yield from sorted(page.items())
                    read_to = max(page, default=last_end)


def _key_before(key: str) -> str:
    """Return a text below `key`, such that no real key lies between the two."""
    return key and key[:-1] + chr(ord(key[-1]) - 1) + _LAST_CHARACTER
