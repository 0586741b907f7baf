"""Finds and names the rows that the ledger rules cannot read. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import msgspec

from node.ledger import tables
from node.ledger.audit import UNSUMMED
from node.ledger.forward import decode_forward
from node.ledger.tables import Table, mask_key
from node.postgres.errors import DataDamaged
from node.postgres.payments import is_payment, to_payment

DECODE_ERRORS: Final = (msgspec.MsgspecError, ValueError, LookupError, ArithmeticError)
"""What decoding or using a damaged row can raise."""

_DECODERS: Final[dict[Table, Callable[[bytes], object]]] = {
    Table.RECORD: tables.decode_record,
    Table.BALANCE: tables.decode_account,
    Table.TOTAL: tables.decode_terminal_totals,
    Table.CLOSING: tables.decode_closing,
    Table.CLAIM: tables.decode_text,
    Table.FORWARD: decode_forward,
    **UNSUMMED,
}


def unreadable_keys(table: Table, rows: Iterable[tuple[str, bytes]]) -> Iterator[str]:
    """Yield the keys of the ledger rows whose values cannot be decoded."""
    for key, value in rows:
        try:
            to_payment(key, value) if is_payment(table, key) else _DECODERS[table](value)
        except DECODE_ERRORS:
            yield key


@contextmanager
def identify_damaged_rows(fetched: Mapping[Table, Mapping[str, bytes]]) -> Iterator[None]:
    """Convert a failure to use the `fetched` rows to a `DataDamaged` that names them."""
    try:
        yield
    except DECODE_ERRORS as problem:
        damaged = [
            (table, key)
            for table, rows in fetched.items()
            for key in unreadable_keys(table, rows.items())
        ]
        rows = (f"{table} {mask_key(table, key)}" for table, key in damaged[:3])
        names = ", ".join(rows) or type(problem).__name__
        raise DataDamaged(f"a ledger row is damaged: {names}", damaged) from problem
