"""A mail server and a webhook endpoint on loopback that receive all of a rehearsal's notices."""

import asyncio
import email
import email.policy
import json
import secrets
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from socket import create_server, socket
from typing import Any, Final
from urllib.parse import urlencode

import uvicorn
from aiosmtpd.smtp import SMTP, Envelope
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from coordinator.tls.names import Role
from deploy.merchants.fields import parse_recipient
from deploy.merchants.notices.channels import Channels
from deploy.merchants.notices.settings import Retry, Settings, Smtp, Webhooks
from deploy.merchants.notices.signing import merchant_secret, signature
from deploy.tls import authority
from deploy.web.background import serve_in_thread

_HOST: Final = "127.0.0.1"
_FAX_DOMAIN: Final = "@fax.invalid"


@dataclass(frozen=True, slots=True)
class Received:
    """A notice as it arrived. `address` is the contact's, as in the registry."""

    id: str
    address: str
    subject: str
    text: str


class LocalReceiver:
    """Accepts mail over STARTTLS and correctly signed webhooks over HTTPS, and forwards nothing."""

    def __init__(self, folder: Path) -> None:
        """Creates a throwaway CA and certificate in `folder`."""
        self.received: list[Received] = []
        self.webhook_key = secrets.token_hex(32).encode()
        self.url = ""
        self.smtp_port = 0
        self.ca_file, self._certificate = folder / "receiver-ca.pem", folder / "receiver.pem"
        ca = authority.generate_ca("local receiver")
        pair = authority.sign(ca, "rehearsal", Role.WATCHER, "receiver", hosts=[_HOST], days=1)
        self.ca_file.write_bytes(ca.certificate_pem)
        self._certificate.write_bytes(pair.key_pem + pair.certificate_pem)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self._certificate)

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Serve SMTP and webhooks on two free ports for the duration of the block."""
        app = Starlette(routes=[Route("/", self.handle_webhook, methods=["POST"])])
        config = uvicorn.Config(
            app, ssl_certfile=self._certificate, log_config=None, timeout_graceful_shutdown=1
        )
        with create_server((_HOST, 0)) as listener:
            self.smtp_port = listener.getsockname()[1]
            with (
                run_in_thread(lambda: self._serve_smtp(listener)),
                serve_in_thread(config, f"{_HOST}:0") as self.url,
            ):
                yield

    def channels(self) -> Channels:
        """Return notice channels that deliver to this receiver, whatever the address."""
        gateway = "{number}" + _FAX_DOMAIN
        smtp = Smtp(_HOST, "rehearsal@kessai.invalid", port=self.smtp_port, fax_gateway=gateway)
        retry = Retry(first_delay_s=0.2, max_delay_s=2)
        return Channels(
            Settings(smtp, Webhooks(), retry, ca_file=str(self.ca_file)),
            webhook_key=self.webhook_key,
            reroute=lambda url: f"{self.url}/?{urlencode({'to': url})}",
        )

    async def handle_DATA(self, server: SMTP, session: object, envelope: Envelope) -> str:
        """Record a received mail once per recipient. aiosmtpd calls this hook."""
        mail = email.message_from_bytes(envelope.original_content or b"", policy=email.policy.SMTP)
        key = mail["Message-ID"].strip().removeprefix("<").partition("@")[0]
        for to in envelope.rcpt_tos:
            # aiosmtpd removes the quotes that the registry has around `a..b`.
            address = to.removesuffix(_FAX_DOMAIN) if _FAX_DOMAIN in to else parse_recipient(to)
            self.received.append(Received(key, address, str(mail["Subject"]), mail.get_content()))
        return "250 OK"

    async def handle_webhook(self, request: Request) -> Response:
        """Verify a webhook as its merchant would."""
        body, headers = await request.body(), request.headers
        data, key = json.loads(body)["data"], headers["webhook-id"]
        secret = merchant_secret(self.webhook_key, data["merchant"])
        expected = signature(secret, key, headers["webhook-timestamp"], body)
        if not secrets.compare_digest(expected, headers["webhook-signature"]):
            return Response(status_code=401)
        address = request.query_params.get("to", str(request.url))
        self.received.append(Received(key, address, data["subject"], data["text"]))
        return Response(status_code=204)

    async def _serve_smtp(self, listener: socket) -> None:
        """Accept mail over SMTP with STARTTLS on `listener` until cancelled."""
        server = await asyncio.get_running_loop().create_server(
            lambda: SMTP(self, hostname="localhost", tls_context=self.tls, require_starttls=True),
            sock=listener,
        )
        try:
            await asyncio.Future()
        finally:
            server.close()


@contextmanager
def run_in_thread(work: Callable[[], Coroutine[Any, Any, None]]) -> Iterator[None]:
    """Run a coroutine on its own event loop, and cancel it when the block ends."""
    stopped = threading.Event()

    async def until_stopped() -> None:
        """Run the coroutine until the block ends, then cancel it."""
        task = asyncio.create_task(work())
        await asyncio.to_thread(stopped.wait)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    thread = threading.Thread(target=lambda: asyncio.run(until_stopped()), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
