"""The names that the `kessai` module exports."""

from kessai_client.aio import AsyncClient
from kessai_client.client import Client, PaymentOptions
from kessai_client.exceptions import (
    ConfigurationError,
    DeclinedError,
    InvalidRequestError,
    JournalError,
    KessaiError,
    OutcomeUnknownError,
    RejectedError,
    TotalsMismatchError,
    UnavailableError,
)
from kessai_client.request import CardWrite, Dcc, Request, Total, Type
from kessai_client.results import Receipt, Transaction
from kessai_client.retry import RetryPolicy
from kessai_wire.values import Service, State

__all__ = [
    "AsyncClient",
    "CardWrite",
    "Client",
    "ConfigurationError",
    "Dcc",
    "DeclinedError",
    "InvalidRequestError",
    "JournalError",
    "KessaiError",
    "OutcomeUnknownError",
    "PaymentOptions",
    "Receipt",
    "RejectedError",
    "Request",
    "RetryPolicy",
    "Service",
    "State",
    "Total",
    "TotalsMismatchError",
    "Transaction",
    "Type",
    "UnavailableError",
]
