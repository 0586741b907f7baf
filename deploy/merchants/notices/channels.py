"""Delivers one message by SMTP, through a fax gateway or to a webhook."""

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from email import policy
from email.header import Header
from email.headerregistry import Address
from email.message import EmailMessage
from http import HTTPStatus

import aiosmtplib
import httpx
import msgspec

from deploy.inputs.values import InputError
from deploy.merchants.notices.message import Message
from deploy.merchants.notices.replies import (
    Failure,
    classify_http,
    classify_smtp,
    parse_retry_after,
)
from deploy.merchants.notices.settings import Settings, Smtp
from deploy.merchants.notices.signing import merchant_secret, signature
from deploy.merchants.wording import public_fields
from kessai_wire.values import JST
from node.ledger.registry import Channel


class DeliveryError(Exception):
    """An attempt failed. `permanent` is short for `Failure.REJECTED`.

    `retry_after_s` is the least delay that the receiver asked for.
    """

    def __init__(
        self,
        reason: str,
        failure: Failure = Failure.TEMPORARY,
        *,
        permanent: bool = False,
        retry_after_s: float = 0.0,
    ) -> None:
        # The reason may quote a remote server, and is shown on operators' terminals.
        super().__init__("".join(each if each.isprintable() else " " for each in reason[:300]))
        self.failure = Failure.REJECTED if permanent else failure
        self.permanent = self.failure is Failure.REJECTED
        self.retry_after_s = retry_after_s


class Channels:
    """Sends messages over verified TLS. `reroute` maps each webhook URL, for rehearsals.

    The constructor raises `InputError`.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        smtp_password: str = "",
        webhook_key: bytes = b"",
        reroute: Callable[[str], str] = lambda url: url,
    ) -> None:
        self.settings = settings
        self._smtp_password = smtp_password
        self._webhook_key = webhook_key
        self._reroute = reroute
        # Not shared, because httpx sets ALPN protocols on its context.
        self._smtp_tls = _tls_context(settings.ca_file)
        self._http_tls = _tls_context(settings.ca_file)

    def connections(self, channel: Channel) -> int:
        """Return how many first attempts, and as many retries, a channel may send at once."""
        table = self.settings.webhooks if channel is Channel.WEBHOOK else self.settings.smtp
        return table.connections if table else 1

    async def send(self, message: Message, before_copy: Callable[[], None] = lambda: None) -> None:
        """Return once the relay or webhook has accepted the message. Raises `DeliveryError`.

        `before_copy` is called just before a mail's content is sent.
        """
        try:
            if message.contact.channel is Channel.WEBHOOK:
                await self._post_webhook(message)
            else:
                await self._send_mail_or_fax(message, before_copy)
        except DeliveryError:
            raise
        except Exception as problem:  # no address or response may stop the other deliveries
            raise DeliveryError(_describe(problem, self.settings.retry.timeout_s)) from problem

    async def _send_mail_or_fax(self, message: Message, before_copy: Callable[[], None]) -> None:
        """Send a mail, or a fax through the mail gateway, in an SMTP session of its own."""
        smtp, to = self.settings.smtp, message.contact.address
        if smtp is None:
            raise DeliveryError("the settings have no [smtp]")
        if message.contact.channel is Channel.FAX:
            if not smtp.fax_gateway:
                raise DeliveryError("the settings have no smtp.fax_gateway")
            to = smtp.fax_gateway.replace("{number}", to)
        client = aiosmtplib.SMTP(
            hostname=smtp.host,
            port=smtp.port,
            username=smtp.username or None,
            password=self._smtp_password or None,
            local_hostname=smtp.sender.partition("@")[2],
            use_tls=smtp.tls == "implicit",
            start_tls=smtp.tls == "starttls",
            tls_context=self._smtp_tls,
            timeout=None,
        )
        mail, timeout_s = self._compose(message, smtp, to), self.settings.retry.timeout_s
        try:
            await _send_envelope(client, smtp.sender, to, timeout_s)
            before_copy()
            await _send_content(client, mail, smtp.data_timeout_s)
            with suppress(aiosmtplib.SMTPException, OSError):  # the message is already accepted
                await client.quit(timeout=1.0)
        finally:
            client.close()

    def _compose(self, message: Message, smtp: Smtp, to: str) -> bytes:
        """Build the MIME message of a notice."""
        mail = EmailMessage(policy.SMTP.clone(refold_source="none"))
        mail.set_raw("From", _mailbox(smtp.sender_name, smtp.sender))
        mail.set_raw("To", to)  # `Address` would drop the quotes of "a..b"@x.example
        mail["Subject"] = message.subject
        mail["Date"] = datetime.fromtimestamp(message.event.at_ms / 1000, JST)
        mail["Message-ID"] = f"<{message.id}@{smtp.sender.partition('@')[2]}>"
        mail["Auto-Submitted"] = "auto-generated"
        mail.set_content(message.body(self.settings.status_url), cte="base64")
        return mail.as_bytes()

    async def _post_webhook(self, message: Message) -> None:
        """Post a signed notice, directly or through the proxy."""
        if self.settings.webhooks is None:
            raise DeliveryError("the settings have no [webhooks]")
        body, timestamp = self._webhook_payload(message), str(int(time.time()))
        secret = merchant_secret(self._webhook_key, message.merchant)
        headers = {
            "content-type": "application/json",
            "webhook-id": message.id,
            "webhook-timestamp": timestamp,
            "webhook-signature": signature(secret, message.id, timestamp, body),
        }
        url, proxy = self._reroute(message.contact.address), self._proxy()
        timeout_s, steps = self.settings.retry.timeout_s, set[str]()

        async def trace(step: str, details: object) -> None:
            """HTTP client callback that notes how far the request got, such as connect or send."""
            steps.add(step)

        # A client per request keeps merchants' cookies apart. The response body is never read.
        client = httpx.AsyncClient(
            verify=self._http_tls, proxy=proxy, trust_env=False, timeout=None
        )
        request = client.stream(
            "POST", url, content=body, headers=headers, extensions={"trace": trace}
        )
        try:
            async with asyncio.timeout(timeout_s), client, request as response:
                _check_webhook_response(response)
        except (httpx.TransportError, TimeoutError) as problem:
            is_connected = "http11.send_request_headers.started" in steps
            if not proxy or (is_connected and not isinstance(problem, httpx.ProxyError)):
                raise
            # The proxy's other refusals, such as 403 and 502, concern one destination.
            needs_login = str(problem).startswith(str(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED))
            raise DeliveryError(
                f"proxy {proxy.url.netloc.decode()}: {_describe(problem, timeout_s)}",
                Failure.CHANNEL_DOWN if needs_login or not is_connected else Failure.TEMPORARY,
            ) from problem

    def _proxy(self) -> httpx.Proxy | None:
        """Return the webhooks' proxy, if any. An HTTPS proxy is verified like a receiver."""
        if not (url := self.settings.webhooks and self.settings.webhooks.proxy):
            return None
        return httpx.Proxy(url, ssl_context=self._http_tls if url.startswith("https:") else None)

    def _webhook_payload(self, message: Message) -> bytes:
        """Build the JSON body of a notice's webhook."""
        event = message.event
        return msgspec.json.encode(
            {
                "type": f"window.{event.kind}",
                "timestamp": datetime.fromtimestamp(event.at_ms / 1000, JST),
                "data": {
                    "id": message.id,
                    "merchant": message.merchant,
                    "window": public_fields(event.window),
                    "subject": message.subject,
                    "text": message.body(self.settings.status_url),
                },
            }
        )


async def _send_envelope(client: aiosmtplib.SMTP, sender: str, to: str, timeout_s: float) -> None:
    """Connect, log in, and name the sender and recipient. Raises `DeliveryError` or `OSError`."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    try:
        async with asyncio.timeout_at(deadline):
            await client.connect()
            await client.mail(sender)
    except (aiosmtplib.SMTPException, OSError) as problem:
        raise DeliveryError(_describe(problem, timeout_s), Failure.CHANNEL_DOWN) from problem
    try:
        async with asyncio.timeout_at(deadline):
            await client.rcpt(to)
    except aiosmtplib.SMTPResponseException as reply:
        failure = classify_smtp(reply.code, reply.message, after_data=False)
        raise DeliveryError(_describe(reply, timeout_s), failure) from reply


async def _send_content(client: aiosmtplib.SMTP, mail: bytes, timeout_s: float) -> None:
    """Send the mail, and wait until the relay accepts it. Raises `DeliveryError`."""
    try:
        async with asyncio.timeout(timeout_s):
            await client.data(mail)
    except (aiosmtplib.SMTPException, OSError) as problem:
        reason = _describe(problem, timeout_s)
        if isinstance(problem, aiosmtplib.SMTPDataError) and problem.code >= 400:
            failure = classify_smtp(problem.code, problem.message, after_data=True)
            raise DeliveryError(reason, failure) from problem
        raise DeliveryError(f"{reason}; it may have arrived", Failure.UNCONFIRMED) from problem


def _check_webhook_response(response: httpx.Response) -> None:
    """Raise `DeliveryError` unless the response acknowledges the webhook."""
    if not response.is_success:
        advice = "; redirects are not followed" if response.is_redirect else ""
        raise DeliveryError(
            f"HTTP {response.status_code}{advice}",
            classify_http(response.status_code),
            retry_after_s=parse_retry_after(response.headers.get("retry-after", ""), time.time()),
        )


def _describe(problem: Exception, timeout_s: float) -> str:
    """Return a short error message for the exception from a failed notice delivery."""
    if isinstance(problem, aiosmtplib.SMTPResponseException):
        return f"SMTP {problem.code} {problem.message}"
    if isinstance(problem, TimeoutError):
        return f"no response within {timeout_s:g} s"
    return f"{type(problem).__name__}: {problem}"


def _mailbox(name: str, address: str) -> str:
    """Encode a mail's From header. `EmailMessage` would drop quotes when it folds a long name."""
    if name.isascii():
        return str(Address(name, addr_spec=address))
    return f"{Header(name, 'utf-8', header_name='From').encode()} <{address}>"


def _tls_context(ca_file: str) -> ssl.SSLContext:
    """A client TLS context that also trusts `ca_file`, if given."""
    context = ssl.create_default_context()
    if ca_file:
        try:
            context.load_verify_locations(ca_file)
        except OSError as problem:
            raise InputError(f"ca_file: cannot load {ca_file}: {problem.strerror}") from problem
    return context
