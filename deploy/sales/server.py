"""Serves the sales site over TLS, and passes each client's certificate to the application."""

import asyncio
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.names import SHOPS_CA
from deploy.sales.app import CLIENT_CERTIFICATE, SalesSite
from deploy.sales.certificates import site_credentials
from deploy.sales.source import SalesSource
from deploy.topology import Topology
from deploy.web.background import serve_in_thread
from deploy.web.tls import reloading_context

_POLICY: Final = "default-src 'none'; style-src 'self'; img-src data:; frame-ancestors 'none'"
_HEADERS: Final = [
    ("Cache-Control", "no-store"),
    ("Content-Security-Policy", _POLICY),
    ("Referrer-Policy", "no-referrer"),
    ("X-Content-Type-Options", "nosniff"),
]


class _Protocol(H11Protocol):
    """uvicorn does not put the client's certificate in the ASGI scope."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """On a new TLS connection, wrap the ASGI app so requests see the client certificate."""
        super().connection_made(transport)
        der = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        pem, app = ssl.DER_cert_to_PEM_cert(der) if der else "", self.app

        async def with_certificate(scope: Any, receive: Any, send: Any) -> None:
            """Call the application with the client certificate in its ASGI scope."""
            await app({**scope, CLIENT_CERTIFICATE: pem}, receive, send)

        self.app = with_certificate


@contextmanager
def serving(
    topology: Callable[[], Topology],
    address: str = "127.0.0.1:0",
    certificate: Path | None = None,
    now_ms: Callable[[], int] = wall_ms,
) -> Iterator[str]:
    """Serve the sales site in a thread, and yield its URL.

    Raises `CertificateError` or `ClusterError`.
    `certificate` holds the key and chain shown to browsers; by default the site's own.
    """
    tls = site_credentials(topology())
    certificate = certificate or tls.folder / CERTIFICATE
    source = SalesSource(topology, tls)
    config = uvicorn.Config(
        SalesSite(source, tls, now_ms).application(),
        http=_Protocol,
        ws="none",
        loop="asyncio",
        headers=_HEADERS,
        log_config=None,
        timeout_graceful_shutdown=5,
    )
    config.load()
    config.ssl = reloading_context(certificate, tls.folder / SHOPS_CA)
    with closing(source), serve_in_thread(config, address) as url:
        yield url
