"""Re-exports the request types of the client library for load scenarios and checkers."""

from kessai_client.request import (
    JST,
    PAYS,
    REVERSIBLE,
    STAN_MAX,
    TYPE_NAMES,
    Call,
    CardWrite,
    Dcc,
    Request,
    Total,
    Type,
    date_of,
    derive_key,
    following,
)

__all__ = [
    "JST",
    "PAYS",
    "REVERSIBLE",
    "STAN_MAX",
    "TYPE_NAMES",
    "Call",
    "CardWrite",
    "Dcc",
    "Request",
    "Total",
    "Type",
    "date_of",
    "derive_key",
    "following",
]
