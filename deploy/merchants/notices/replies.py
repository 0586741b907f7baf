"""Decides what a mail relay's or webhook's error reply means for delivery. No I/O."""

import enum
import re
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final

MAX_RETRY_AFTER_S: Final = 3600.0
"""A longer `Retry-After` is shortened, so that a wrong one cannot hold back a contact's notices."""


class Failure(enum.Enum):
    """Why an attempt failed, which decides what the sender does next."""

    TEMPORARY = enum.auto()
    """Retry this message."""
    REJECTED = enum.auto()
    """The recipient or content is refused, so retrying will not help."""
    UNCONFIRMED = enum.auto()
    """The relay may have the whole mail, so a retry may duplicate it."""
    SENDER_REFUSED = enum.auto()
    """The relay will not forward this sender's mail now, and probably not to other recipients."""
    CHANNEL_DOWN = enum.auto()
    """The relay or proxy cannot be reached, or refuses the login or the sender's address."""


# RFC 3463: class, then the subject and detail that are captured.
_ENHANCED_STATUS: Final = re.compile(r"\s*#?[245]\.(\d{1,3}\.\d{1,3})\b", re.ASCII)
_SESSION_CODES: Final = frozenset({421, 530, 534, 535, 538})
_MAILBOX_CODES: Final = frozenset({550, 551, 553})
_MAILBOX_FULL: Final = "2.2"
_SENDER_STATUSES: Final = frozenset({"1.7", "1.8", "3.1", "3.2", "4.5"})
# Relays give these causes the same codes as a refused recipient or content.
_QUOTA: Final = re.compile(r"(sending|submission|daily|message) ?(quota|rate)|throttl", re.I)
_NO_RELAYING: Final = re.compile(r"relay|sender|client host|authenticat", re.I)


def classify_smtp(code: int, text: str, *, after_data: bool) -> Failure:
    """Classify an SMTP error as temporary, a rejection, a refused sender or a relay outage.

    The error is the reply to RCPT or, with `after_data`, to the message itself. The command does
    not identify the cause: Postfix reports a refused client or sender at RCPT.
    """
    found = _ENHANCED_STATUS.match(text)
    status = found[1] if found else ""
    if code in _SESSION_CODES:
        return Failure.CHANNEL_DOWN
    if status in _SENDER_STATUSES or (status != _MAILBOX_FULL and _QUOTA.search(text)):
        return Failure.SENDER_REFUSED
    is_final = 500 <= code < 600
    if after_data or status.startswith(("1.", "2.")):
        return Failure.REJECTED if is_final else Failure.TEMPORARY
    # Without the addresses that it quotes, which may contain any word.
    if _NO_RELAYING.search(" ".join(word for word in text.split() if "@" not in word)):
        return Failure.SENDER_REFUSED
    # Any other policy may apply to all mail, and must not fail it all.
    return Failure.REJECTED if code in _MAILBOX_CODES and not status else Failure.TEMPORARY


def classify_http(status: int) -> Failure:
    """Classify a webhook's status other than 2xx.

    400, 401, 403 and 404 are retried: a receiver with a wrong secret or route returns them.
    """
    final = (HTTPStatus.GONE, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)
    return Failure.REJECTED if status in final else Failure.TEMPORARY


def parse_retry_after(header: str, now_s: float) -> float:
    """Return the seconds to wait for a `Retry-After` delay or date, or 0 if it is neither."""
    delay_s = 0.0
    with suppress(ValueError, OverflowError):
        if header.strip().isdecimal():
            delay_s = float(header)
        else:
            date = parsedate_to_datetime(header)
            delay_s = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s
    return min(max(delay_s, 0.0), MAX_RETRY_AFTER_S)
