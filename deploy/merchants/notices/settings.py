"""The sender's settings file. Secrets come from the environment."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from deploy.inputs import files
from deploy.inputs.values import InputError, clean, quote
from deploy.merchants.fields import parse_email, parse_name, parse_webhook

SMTP_PASSWORD: Final = "KESSAI_SMTP_PASSWORD"
WEBHOOK_KEY: Final = "KESSAI_WEBHOOK_KEY"
_MIN_KEY_CHARS: Final = 32
_USUAL_TLS: Final[Mapping[int | None, str]] = {25: "starttls", 465: "implicit", 587: "starttls"}


def _parse_fax_gateway(text: str) -> str:
    """Parse a fax gateway's mail address, which must contain the `{number}` placeholder."""
    if "{number}" not in clean(text):
        raise InputError(f'expected an address such as "{{number}}@fax.example", not {quote(text)}')
    return parse_email(text)


Seconds = Annotated[float, msgspec.Meta(gt=0, le=366 * 86_400)]
Connections = Annotated[int, msgspec.Meta(ge=2, le=256)]
Host = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^([A-Za-z0-9._-]+|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:]*)$",
        description='a host without a port, such as "smtp.centre.example"',
        extra={"parse": clean},
    ),
]


class Smtp(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The relay for mail and fax. The default `port` is 587 with STARTTLS, and otherwise 465."""

    host: Host
    sender: Annotated[str, msgspec.Meta(extra={"parse": parse_email})]
    sender_name: Annotated[str, msgspec.Meta(extra={"parse": parse_name})] = ""
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)] | None = None
    tls: Literal["starttls", "implicit"] = "starttls"
    username: str = ""
    fax_gateway: Annotated[str, msgspec.Meta(extra={"parse": _parse_fax_gateway})] = ""
    connections: Connections = 4
    data_timeout_s: Seconds = 600.0  # RFC 5321, section 4.5.3.2.6


class Webhooks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Enables webhooks, optionally through an HTTP `proxy`."""

    proxy: Annotated[
        str, msgspec.Meta(pattern=r"^https?://[!-~]+$", description="an http:// or https:// URL")
    ] = ""
    connections: Connections = 64


class Retry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The time limit of one attempt, and the exponential backoff between attempts."""

    timeout_s: Seconds = 30.0
    first_delay_s: Seconds = 5.0
    max_delay_s: Seconds = 600.0
    give_up_s: Seconds = 3 * 86_400.0

    def delay_s(self, failures: int) -> float:
        """Return the exponential backoff in seconds after this many failed deliveries.

        The delay is capped, and has no jitter.
        """
        return min(self.first_delay_s * 2.0 ** min(failures - 1, 64), self.max_delay_s)


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A notice settings file. `ca_file` is trusted in addition to the system's CAs."""

    smtp: Smtp | None = None
    webhooks: Webhooks | None = None
    retry: Retry = Retry()
    status_url: Annotated[str, msgspec.Meta(extra={"parse": parse_webhook})] = ""
    ca_file: str = ""


def load(path: Path, warn: Callable[[str], None] = lambda warning: None) -> Settings:
    """Read and validate the merchant notice sender's settings file. Raises `InputError`."""
    settings = files.load(path, Settings)
    if settings.smtp is None and settings.webhooks is None:
        raise InputError(f"{path}: has neither [smtp] nor [webhooks]")
    ca_file = settings.ca_file and str(files.resolve(settings.ca_file, path.parent))
    if ca_file and not os.path.isfile(ca_file):
        warn(f"{path}: ca_file: {ca_file} does not exist, and the sender cannot start without it")
    smtp = settings.smtp
    if smtp and (usual := _USUAL_TLS.get(smtp.port, smtp.tls)) != smtp.tls:
        warn(f'{path}: smtp: port {smtp.port} normally needs tls = "{usual}", not "{smtp.tls}"')
    return msgspec.structs.replace(settings, ca_file=ca_file)


def smtp_password() -> str:
    """Read the SMTP relay's password. Raises `InputError`."""
    if not (password := os.environ.get(SMTP_PASSWORD)):
        raise InputError(f"smtp.username needs a password in {SMTP_PASSWORD}")
    return password


def webhook_key() -> bytes:
    """Read the key from which merchants' webhook secrets are derived. Raises `InputError`."""
    if len(key := os.environ.get(WEBHOOK_KEY, "").strip()) < _MIN_KEY_CHARS:
        raise InputError(
            f"webhooks need at least {_MIN_KEY_CHARS} characters in {WEBHOOK_KEY}; "
            "create them once with `openssl rand -hex 32`"
        )
    return os.fsencode(key)
