"""The acquirers' side of the evidence: their books, and the payments that each one decides.

The rows have their own types here so that the checkers share no code with the test acquirer.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime

import msgspec

from loadtest.client.request import Type
from loadtest.client.services import Service


class BookEntry(msgspec.Struct, frozen=True):
    """One message that an acquirer has processed, as in its daily file. `amount` is in yen.

    `type` is the name of a transaction type. A code other than 00 moved no money.
    """

    rrn: str
    original_rrn: str
    type: str
    amount: int
    response_code: str
    approval_code: str = ""
    terminal: str = ""
    processed_at: datetime | None = None

    @property
    def payment_rrn(self) -> str:
        """The reference number of the payment that this entry makes or changes."""
        return self.original_rrn or self.rrn


class AcquirerBooks(msgspec.Struct, frozen=True, omit_defaults=True):
    """An acquirer, the payments that it takes, and its entries in the order of processing.

    `services` holds names, and no `brands` means all. `entries` is None if the books could not be
    read, as for every acquirer that is not simulated. `decline_rate` is the topology's.
    """

    name: str
    services: tuple[str, ...]
    brands: tuple[str, ...] = ()
    entries: Sequence[BookEntry] | None = None
    is_simulated: bool = True
    decline_rate: float = 0.0


def responsible_acquirer(
    acquirers: Iterable[AcquirerBooks], service: int, kind: int, brand: str
) -> str:
    """Return the name of the acquirer that must decide a transaction, or "" if none must."""
    if kind not in (Type.SALE, Type.AUTHORISE):
        return ""
    for_all_brands = ""
    for each in acquirers:
        if any(Service[name] == service for name in each.services):
            if brand.upper() in map(str.upper, each.brands):
                return each.name
            if not each.brands:
                for_all_brands = each.name
    return for_all_brands


def to_entries(rows: Iterable[object]) -> tuple[BookEntry, ...]:
    """Copy objects that have the fields of `BookEntry`, such as the test acquirer's entries."""
    fields = BookEntry.__struct_fields__
    plain = [{name: getattr(row, name) for name in fields if hasattr(row, name)} for row in rows]
    return msgspec.convert(msgspec.to_builtins(plain), tuple[BookEntry, ...])
