"""The blocking client, and the payment methods that it shares with the asyncio client."""

import datetime
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Unpack

from msgspec.structs import replace

from kessai_client.connection import BlockingConnection, Connection, StrPath
from kessai_client.discovery import Operation
from kessai_client.exceptions import ConfigurationError, InvalidRequestError
from kessai_client.outcomes import Outcome
from kessai_client.request import JST, Call, Request, Total, Type, date_of
from kessai_client.results import Receipt, Transaction
from kessai_client.retry import RetryPolicy
from kessai_client.session import Session
from kessai_client.transaction_options import PaymentOptions, check_option_names
from kessai_client.transport import BasePool, ChannelPool
from kessai_client.validation import validate
from kessai_wire.values import Service


class BaseClient[ReceiptT, PoolT: BasePool](Connection[PoolT]):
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
        journal: StrPath,
        tls: StrPath | None = None,
        retry: RetryPolicy | None = None,
        proxy: bool | None = None,
        server_name: str | None = None,
    ) -> None:
        """Configure a client. It connects on first use.

        Args:
            address: HOST:PORT of one or more nodes, load balancers or tunnels.
            merchant: The merchant ID.
            terminal: The terminal ID, unique in the cluster.
            journal: A persistent directory. All clients of one terminal must use the same one.
            tls: The directory of a terminal or gateway certificate. None for plaintext.
            retry: Timeouts and backoff.
            proxy: True to call only `address`, False to call the nodes that it lists as well.
                By default the nodes are called if they are reachable and of the same cluster.
            server_name: The name to accept in a certificate that does not name the host of its
                address. The default is `kessai.internal`.
        """
        self._template = Request(merchant, terminal, 0)
        try:
            validate(replace(self._template, call=Call.INTERIM))
        except InvalidRequestError as error:
            raise ConfigurationError(str(error)) from None
        folder = Path(journal).expanduser().absolute()
        super().__init__(
            address,
            tls=tls,
            retry=retry,
            proxy=proxy,
            server_name=server_name,
            node_cache=folder / f"{terminal}.nodes.json",
        )
        self._session = Session(self._cluster, folder / f"{terminal}.ndjson")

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
        check_option_names(options, PaymentOptions.__optional_keys__)
        date = _business_date(options.get("business_date"))
        request = replace(
            self._template,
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
            self._template,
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
    def _settle(self, operation: Operation[Outcome]) -> ReceiptT:
        """Run a payment operation for its receipt; subclasses do so blocking or with asyncio."""


class Client(BaseClient[Receipt, ChannelPool], BlockingConnection):
    """A thread-safe payment client for one terminal, with idempotent retries and failover."""

    def inquire(self, key: str) -> Transaction | None:
        """Look up a transaction. None does not rule out that it is still in flight."""
        return self._run(self._cluster.inquire(self._template.merchant, key))

    def totals(self) -> tuple[Total, ...]:
        """Return the totals since the last daily close (中間計), without resetting them."""
        return self._run(self._cluster.totals(self._template.merchant, self._template.terminal))

    def pending(self) -> list[Request]:
        """List the journaled requests of unknown outcome, including those in flight."""
        return self._session.pending()

    def dismiss(self, key: str) -> None:
        """Take a request off `pending` after an `ArchivedError`. The journal keeps it."""
        self._session.dismiss(key)

    def recent(self) -> list[Request]:
        """List at least the last 200 journaled requests, newest first."""
        return self._session.recent()

    def _settle(self, operation: Operation[Outcome]) -> Receipt:
        """Run a payment operation to its end, blocking, and return its receipt."""
        return self._run(operation).require_approval()


def _business_date(date: datetime.date | None) -> int:
    """Return `date`, by default today in Japan, as a YYYYMMDD number."""
    if not isinstance(date, datetime.date | None):
        raise TypeError(f"business_date must be a datetime.date, not {type(date).__name__}")
    return date_of(date or datetime.datetime.now(JST))
