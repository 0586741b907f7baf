"""Delivers one message by SMTP, through a fax gateway or to a webhook."""

from __future__ import annotations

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

import aiosmtplib
import httpx
import msgspec

from deploy.inputs.values import JST, InputError
from deploy.merchants.notices.message import Message
from deploy.merchants.notices.settings import Settings, Smtp
from deploy.merchants.notices.signing import merchant_secret, signature
from deploy.merchants.wording import public_fields
from node.ledger.registry import Channel


class DeliveryError(Exception):
    """An attempt failed. `permanent`: the recipient was rejected, so retrying will not help."""

    def __init__(self, reason: str, *, permanent: bool = False) -> None:
        # The reason may quote a remote server, and is shown on operators' terminals.
        super().__init__("".join(each if each.isprintable() else " " for each in reason[:300]))
        self.permanent = permanent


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

    async def send(self, message: Message) -> None:
        """Deliver a merchant notice by mail, fax or webhook. Raises `DeliveryError`."""
        timeout_s = self.settings.retry.timeout_s
        send = (
            self._post_webhook
            if message.contact.channel is Channel.WEBHOOK
            else self._send_mail_or_fax
        )
        try:
            async with asyncio.timeout(timeout_s):
                await send(message)
        except TimeoutError as problem:
            raise DeliveryError(f"no response within {timeout_s:g} s") from problem
        except aiosmtplib.SMTPRecipientsRefused as problem:
            code, text = problem.recipients[0].code, problem.recipients[0].message
            raise DeliveryError(f"SMTP {code} {text}", permanent=code >= 500) from problem
        except DeliveryError:
            raise
        except Exception as problem:  # no address or response may stop the other deliveries
            raise DeliveryError(f"{type(problem).__name__}: {problem}") from problem

    async def _send_mail_or_fax(self, message: Message) -> None:
        """Send a notice through the SMTP relay, addressing a fax to the mail-to-fax gateway."""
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
        try:
            await client.connect()
            await client.sendmail(smtp.sender, [to], self._compose(message, smtp, to))
            with suppress(aiosmtplib.SMTPException):  # the message is already accepted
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
        """POST a signed notice to the merchant's webhook URL."""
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
        url, proxy = self._reroute(message.contact.address), self.settings.webhooks.proxy or None
        # A client per request keeps merchants' cookies apart. The response body is never read.
        client = httpx.AsyncClient(
            verify=self._http_tls, proxy=proxy, trust_env=False, timeout=None
        )
        async with client, client.stream("POST", url, content=body, headers=headers) as response:
            if not response.is_success:
                gone = response.status_code == httpx.codes.GONE
                raise DeliveryError(f"HTTP {response.status_code}", permanent=gone)

    def _webhook_payload(self, message: Message) -> bytes:
        """Encode a notice as the JSON body of a webhook request."""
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
