"""The names that the `kessai` module exports."""

from kessai_client.aio import AsyncClient
from kessai_client.client import Client
from kessai_client.exceptions import (
    ArchivedError,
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
from kessai_client.gateway import AsyncGateway, Gateway
from kessai_client.request import CardWrite, Dcc, Request, Total, Type
from kessai_client.results import Receipt, Transaction
from kessai_client.retry import RetryPolicy
from kessai_client.stateless import new_daily_close, new_transaction
from kessai_client.transaction_options import PaymentOptions, TransactionOptions
from kessai_wire.values import Service, State

__all__ = [
    "ArchivedError",
    "AsyncClient",
    "AsyncGateway",
    "CardWrite",
    "Client",
    "ConfigurationError",
    "Dcc",
    "DeclinedError",
    "Gateway",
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
    "TransactionOptions",
    "Type",
    "UnavailableError",
    "new_daily_close",
    "new_transaction",
]
