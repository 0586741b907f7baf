"""The client library: `from kessai_client import Client`.

`client` and `aio` are the journaled API, over the operations in `session`; `gateway` is the API
without a journal, over those in `stateless`. Both run on a `connection`, route their calls with
`cluster`, and leave each verdict to `outcomes`. Below that, `retry`, `endpoints` and `call` decide
on retries without I/O, and `transport` and `journal` do the I/O.

`system` is no part of the client. It has the classes with which a user describes their own system.

The public names load on first use, so that importing a module without I/O does not import gRPC.
"""

from kessai_client.installation import warn_if_installed_twice
lazy from kessai_client.aio import AsyncClient
lazy from kessai_client.client import Client
lazy from kessai_client.exceptions import (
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
lazy from kessai_client.gateway import AsyncGateway, Gateway
lazy from kessai_client.request import CardWrite, Dcc, Request, Total, Type
lazy from kessai_client.results import Receipt, Transaction
lazy from kessai_client.retry import RetryPolicy
lazy from kessai_client.stateless import new_daily_close, new_transaction
lazy from kessai_client.transaction_options import PaymentOptions, TransactionOptions
lazy from kessai_wire.values import Service, State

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

warn_if_installed_twice()
