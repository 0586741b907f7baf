"""The blocking client, and the payment methods that it shares with the asyncio client."""

from __future__ import annotations

import datetime
import os
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Generic, Self, TypedDict, TypeVar, Unpack, cast

from msgspec.structs import replace

from kessai_client.exceptions import ConfigurationError
from kessai_client.request import JST, Call, CardWrite, Dcc, Request, Total, Type, date_of
from kessai_client.results import Receipt, Transaction
from kessai_client.retry import RetryPolicy
from kessai_client.session import Operation, Session, check_certificate
from kessai_client.transport import ChannelPool, run_call
from kessai_wire.values import Service

T = TypeVar("T")
ReceiptT = TypeVar("ReceiptT")
PoolT = TypeVar("PoolT")


class PaymentOptions(TypedDict, total=False):
    """Optional fields of a transaction. The defaults are CREDIT and today's date in Japan."""

    service: Service
    business_date: datetime.date
    brand: str
    card_last4: str
    dcc: Dcc
    card_write: CardWrite
    memo: str


class BaseClient(ABC, Generic[ReceiptT, PoolT]):
    """The payment methods that `Client` and `AsyncClient` share.

    A receipt is always an approval. Otherwise they raise `RejectedError` if no money moved, or
    `OutcomeUnknownError` if it may have.
    """

    def __init__(
        self,
        address: str | Sequence[str],
        *,
        merchant: str,
        terminal: str,
        journal: str | os.PathLike[str],
        tls: str | os.PathLike[str] | None = None,
        retry: RetryPolicy | None = None,
    ) -> None:
        """Configure a client. It connects on first use.

        Args:
            address: HOST:PORT of one or more nodes. The others are discovered.
            merchant: The merchant ID.
            terminal: The terminal ID, unique in the cluster.
            journal: A persistent directory. All clients of one terminal must use the same one.
            tls: The directory of a terminal or gateway certificate. None for plaintext.
            retry: Timeouts and backoff.
        """
        self._session = Session(address, merchant, terminal, Path(journal), retry or RetryPolicy())
        folder = "" if tls is None else str(Path(tls).expanduser().absolute())
        if folder:
            check_certificate(folder)
        self._channels = self._new_pool(folder)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The node addresses known so far."""
        return self._session.nodes.endpoints

    def sale(
        self, amount_minor: int, card_token: str, **options: Unpack[PaymentOptions]
    ) -> ReceiptT:
        """Authorise and capture a payment in one step."""
        return self.submit(Type.SALE, amount_minor, card_token, **options)

    def authorise(
        self, amount_minor: int, card_token: str, **options: Unpack[PaymentOptions]
    ) -> ReceiptT:
        """Reserve an amount for a later `capture`."""
        return self.submit(Type.AUTHORISE, amount_minor, card_token, **options)

    def capture(
        self, key: str, amount_minor: int, card_token: str = "", **options: Unpack[PaymentOptions]
    ) -> ReceiptT:
        """Capture the authorisation `key`."""
        return self.submit(Type.CAPTURE, amount_minor, card_token, original_key=key, **options)

    def void(
        self, key: str, amount_minor: int, card_token: str = "", **options: Unpack[PaymentOptions]
    ) -> ReceiptT:
        """Cancel the sale or authorisation `key`, for its full amount."""
        return self.submit(Type.VOID, amount_minor, card_token, original_key=key, **options)

    def refund(
        self, key: str, amount_minor: int, card_token: str = "", **options: Unpack[PaymentOptions]
    ) -> ReceiptT:
        """Refund all or part of the sale or captured authorisation `key`."""
        return self.submit(Type.REFUND, amount_minor, card_token, original_key=key, **options)

    def submit(
        self,
        kind: Type,
        amount_minor: int,
        card_token: str = "",
        *,
        original_key: str = "",
        **options: Unpack[PaymentOptions],
    ) -> ReceiptT:
        """Send a new transaction of any type, such as a top-up or a redemption."""
        if unexpected := options.keys() - PaymentOptions.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {min(unexpected)!r}")
        date = _business_date(options.get("business_date"))
        request = replace(
            self._session.template,
            type=kind,
            amount_minor=amount_minor,
            card_token=card_token,
            original_key=original_key,
            **{"service": Service.CREDIT, **options, "business_date": date},
        )
        return self._settle(self._session.submit(request))

    def close_day(
        self,
        expected: Iterable[Total] = (),
        *,
        service: Service | None = None,
        business_date: datetime.date | None = None,
    ) -> ReceiptT:
        """Run the daily close (日計) of one service or all, which returns and resets the totals.

        Raises `TotalsMismatchError` if `expected` is given and differs from the ledger.
        """
        request = replace(
            self._session.template,
            call=Call.CLOSE,
            business_date=_business_date(business_date),
            service=service or 0,
            expected=tuple(expected),
        )
        return self._settle(self._session.submit(request))

    def resume(self, key: str) -> ReceiptT:
        """Retry a journaled request: return its original result, or settle it now."""
        return self._settle(self._session.resume(key))

    def reverse(self, key: str) -> ReceiptT:
        """Ensure that a journaled payment charges nothing, whether settled, lost or in flight."""
        return self._settle(self._session.reverse(key))

    @abstractmethod
    def _new_pool(self, tls: str) -> PoolT: ...

    @abstractmethod
    def _settle(self, operation: Operation[Receipt]) -> ReceiptT: ...


class Client(BaseClient[Receipt, ChannelPool]):
    """A thread-safe payment client for one terminal, with idempotent retries and failover."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def inquire(self, key: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        return self._run(self._session.inquire(key))

    def totals(self) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        return self._run(self._session.totals())

    def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome, including those in flight."""
        return self._session.pending()

    def recent(self) -> list[Request]:
        """List at least the last 200 journaled requests, newest first."""
        return self._session.recent()

    def close(self) -> None:
        """Close the connections. Payments in flight raise `OutcomeUnknownError`."""
        self._channels.close()

    def _new_pool(self, tls: str) -> ChannelPool:
        return ChannelPool(tls)

    def _settle(self, operation: Operation[Receipt]) -> Receipt:
        return self._run(operation)

    def _run(self, operation: Operation[T]) -> T:
        if self._channels.closed:
            raise ConfigurationError("the client is closed")
        while True:
            try:
                call, within_ms = next(operation)
            except StopIteration as finished:
                return cast("T", finished.value)
            run_call(call, self._channels, within_ms=within_ms)


def _business_date(date: datetime.date | None) -> int:
    if not isinstance(date, datetime.date | None):
        raise TypeError(f"business_date must be a datetime.date, not {type(date).__name__}")
    return date_of(date or datetime.datetime.now(JST))
