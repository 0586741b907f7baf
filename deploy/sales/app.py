"""The sales site's routes. The merchant always comes from the client certificate."""

import logging
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import date, datetime, timedelta
from math import ceil
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import jinja2
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from coordinator.tls.connections import Credentials
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import is_revoked
from deploy.clusters import ClusterError
from deploy.inputs.values import InputError, clean, parse_date, parse_enum, parse_service
from deploy.sales import formats
from deploy.sales.source import Day, SalesSource
from deploy.sales.transactions import Filter, Transaction, summarise
from deploy.web import server as web
from kessai_wire.values import JST
from node.ledger.commands import State
from node.ledger.tables import business_date_of
from node.ledger.windows import Act, Windows

CLIENT_CERTIFICATE: Final = "kessai.client_certificate"
"""The key in the ASGI scope of the client's certificate, in PEM; empty if it sent none."""

_EXPIRY_WARNING_MS: Final = 21 * 24 * 3600 * 1000
"""An expired certificate fails the TLS handshake, so no page can explain that afterwards."""

_DOWNLOAD_WAIT_S: Final = 10.0
"""A download waits this long for a failover, because a CSV file cannot carry a warning."""

_UNCONFIRMED: Final = "no leader confirms that the readable replicas have all payments"

_log: Final = logging.getLogger(__name__)


class _Stopped(Exception):
    """A service window stops the site."""

    def __init__(self, until_ms: int) -> None:
        self.until_ms = until_ms


class SalesSite:
    """The request handlers. They block, so Starlette runs them in its thread pool."""

    def __init__(self, source: SalesSource, tls: Credentials, now_ms: Callable[[], int]) -> None:
        self._source = source
        self._tls = tls
        self._now_ms = now_ms
        self._windows = Windows()  # the last seen, to explain an outage during a window
        self._templates = web.environment()
        folders = [Path(__file__).with_name("templates"), web.HERE / "templates"]
        self._templates.loader = jinja2.FileSystemLoader(folders)
        self._templates.filters.update(amount=formats.format_amount, time=formats.format_time)
        shared: dict[str, Any] = self._templates.globals
        shared.update(
            SERVICES=formats.SERVICES, TYPES=formats.TYPES, STATES=formats.STATES, days=timedelta
        )
        for name, labels in (
            ("SERVICE_HTML", formats.SERVICES),
            ("TYPE_HTML", formats.TYPES),
            ("STATE_HTML", formats.STATES),
        ):  # rendered once, because a macro call per cell would take most of a page's time
            shared[name] = {value: shared["t"](pair) for value, pair in labels.items()}

    def application(self) -> Starlette:
        """Build the ASGI application of the merchants' sales site."""
        return Starlette(
            routes=[
                Route("/", self._day),
                Route("/week", self._week),
                Route("/sales.csv", self._csv),
                Route("/transactions/{key}", self._transaction),
                Mount("/static", StaticFiles(directory=web.HERE / "static")),
            ],
            exception_handlers=dict.fromkeys(
                (HTTPException, CertificateError, InputError, ClusterError, _Stopped), self._error
            ),
        )

    def _day(self, request: Request) -> Response:
        """Serve the page with one business day's sales."""
        chosen, wanted = self._requested_date(request), _filter_from_query(request)

        def page(day: Day) -> Response:
            """Render the day's summary and transactions."""
            summary = summarise(day.transactions(), wanted, request.query_params.get("before", ""))
            return self._render(request, "day", day, date=chosen, wanted=wanted, summary=summary)

        return self._read(request, chosen, page)

    def _week(self, request: Request) -> Response:
        """Serve the page with the totals of seven days."""
        last, summaries = self._requested_date(request), {}
        incomplete = False
        for back in reversed(range(7)):
            chosen = last - timedelta(back)
            day, summary = self._read(
                request, chosen, lambda day: (day, summarise(day.transactions(), Filter()))
            )
            summaries[chosen] = None if day.is_archived else summary
            incomplete |= not day.is_complete
        return self._render(
            request, "week", day, date=last, summaries=summaries, incomplete=incomplete
        )

    def _transaction(self, request: Request) -> Response:
        """Serve the page of one transaction."""
        key = request.path_params["key"]
        try:
            chosen = parse_date(str(business_date_of(key)))
        except InputError:
            raise HTTPException(404) from None

        def page(day: Day) -> Response:
            """Find the transaction in its day and render it, or respond with 404 or 410."""
            for each in filter(Filter().matches, day.transactions()):
                if each.record.receipt.key == key:
                    return self._render(request, "transaction", day, date=chosen, found=each)
            if day.is_archived:
                raise HTTPException(410)
            raise HTTPException(404) if day.is_complete else ClusterError(_UNCONFIRMED)

        return self._read(request, chosen, page)

    def _csv(self, request: Request) -> Response:
        """Serve a day's filtered transactions as a CSV download."""
        chosen, wanted = self._requested_date(request), _filter_from_query(request)
        allows_incomplete = request.query_params.get("incomplete") == "allow"

        def download(day: Day) -> Response:
            """Build the CSV response."""
            if day.is_archived:
                raise HTTPException(410)
            if not (day.is_complete or allows_incomplete):
                raise ClusterError(_UNCONFIRMED)
            as_of = formats.format_time(day.as_of_ms, "%Y%m%d-%H%M%S")
            name = f"sales-{chosen}-as-of-{as_of}{'' if day.is_complete else '-INCOMPLETE'}.csv"
            return StreamingResponse(
                _spooled_csv(filter(wanted.matches, day.transactions())),
                media_type="text/csv",
                headers={"Content-Disposition": f'attachment; filename="{name}"'},
            )

        return self._read(request, chosen, download, 0 if allows_incomplete else _DOWNLOAD_WAIT_S)

    def _read[T](
        self, request: Request, chosen: date, consume: Callable[[Day], T], wait_s: float = 0
    ) -> T:
        """Read one day of the signed-in merchant's sales.

        The only way to the ledger. It checks the certificate, revocations and windows.
        """
        if not (certificate := request.scope[CLIENT_CERTIFICATE]):
            raise CertificateError("the browser sent no certificate")
        client = self._tls.identify(certificate)
        if client.role is not Role.MERCHANT:
            raise CertificateError(f"{client} is not a merchant's certificate")
        request.state.expires_ms = round(client.until.timestamp() * 1000)

        def checked(day: Day) -> T:
            """Pass a day's sales to `consume`; raise on a revoked certificate or in maintenance."""
            if is_revoked(client, day.revoked):
                raise CertificateError(f"the certificate of {client} has been revoked")
            self._windows = day.windows
            self._check_windows()
            return consume(day)

        try:
            return self._source.read(client.name, chosen, checked, wait_s)
        except ClusterError:
            self._check_windows()
            raise

    def _check_windows(self) -> None:
        """Raise `_Stopped` if the sales website is closed for scheduled maintenance now."""
        if stopped := self._windows.find(Act.WEB, (), "", self._now_ms()):
            raise _Stopped(stopped[1])

    def _requested_date(self, request: Request) -> date:
        """Return the date in the request's `day` parameter, or else today in Japan."""
        if text := request.query_params.get("day"):
            return parse_date(text)
        return datetime.fromtimestamp(self._now_ms() / 1000, JST).date()

    def _error(self, request: Request, problem: Exception) -> Response:
        """Render the error page for an exception, with the matching HTTP status."""
        status, detail, until_ms, retry_s = 503, "", 0, 5
        if isinstance(problem, _Stopped):
            until_ms = problem.until_ms
            retry_s = max(1, ceil((until_ms - self._now_ms()) / 1000))
        elif isinstance(problem, HTTPException):
            status = problem.status_code
        elif isinstance(problem, ClusterError):
            _log.warning("cannot read the ledger: %s", problem)
        else:
            status, detail = 403 if isinstance(problem, CertificateError) else 400, str(problem)
        page = self._render(request, "error", None, status=status, detail=detail, until=until_ms)
        page.status_code = status
        if status == 503:
            page.headers["Retry-After"] = str(retry_s)
        return page

    def _render(self, request: Request, name: str, day: Day | None, **more: object) -> Response:
        """Render a template with the variables that all pages share."""

        def query(**changed: object) -> str:
            """The current query string, with some parameters changed."""
            merged = {**request.query_params, **changed}
            return "?" + urlencode({key: value for key, value in merged.items() if value})

        variables = {"day": day, "here": request.url.path, "now": self._now_ms(), "query": query}
        more.setdefault("incomplete", bool(day and not day.is_complete))
        if day and request.state.expires_ms - self._now_ms() < _EXPIRY_WARNING_MS:
            more["expires"] = request.state.expires_ms
        return web.render(request, self._templates.get_template(f"{name}.html"), variables | more)


def _filter_from_query(request: Request) -> Filter:
    """Build a transaction filter from the request's query parameters."""
    terminal, service, state, text = (
        clean(request.query_params.get(key, "")).removeprefix("'")  # as copied from the CSV
        for key in ("terminal", "service", "state", "find")
    )
    return Filter(
        terminal,
        parse_service(service) if service else 0,
        parse_enum(state, State) if state else 0,
        text,
    )


def _spooled_csv(transactions: Iterator[Transaction]) -> Iterator[str]:
    """Write the transactions to a temporary CSV file, and return an iterator of its blocks.

    The whole file is written before any of it is sent: a failover then cannot truncate a download,
    and a slow client does not hold a view of the ledger open.
    """
    with ExitStack() as opened:
        file = opened.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8", newline=""))
        formats.write_csv(file, transactions)
        opened.pop_all()

    def blocks() -> Iterator[str]:
        """Yield the spooled file in blocks, then close it."""
        with file:
            file.seek(0)
            yield from iter(lambda: file.read(65_536), "")

    return blocks()
