"""The optional keyword arguments of a transaction."""

import datetime
from collections.abc import Mapping
from typing import TypedDict

from kessai_client.request import CardWrite, Dcc
from kessai_wire.values import Service


class TransactionOptions(TypedDict, total=False):
    """Optional fields of a transaction. The default service is CREDIT."""

    service: Service
    brand: str
    card_last4: str
    dcc: Dcc
    card_write: CardWrite
    memo: str


class PaymentOptions(TransactionOptions, total=False):
    """Optional fields of a transaction. The defaults are CREDIT and today's date in Japan."""

    business_date: datetime.date


def check_option_names(options: Mapping[str, object], allowed: frozenset[str]) -> None:
    """Raise `TypeError` for an unknown keyword, as a function without `**options` would."""
    if unexpected := options.keys() - allowed:
        raise TypeError(f"unexpected keyword argument {min(unexpected)!r}")
