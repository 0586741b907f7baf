"""Webhook signatures in the Standard Webhooks format, with a secret per merchant."""

import hmac
from base64 import b64decode, b64encode
from typing import Final

_PREFIX: Final = "whsec_"


def merchant_secret(key: bytes, merchant: str) -> str:
    """Derive a merchant's webhook signing secret from `key`, so that it need not be stored."""
    return _PREFIX + b64encode(hmac.digest(key, f"webhook {merchant}".encode(), "sha256")).decode()


def signature(secret: str, message_id: str, timestamp: str, body: bytes) -> str:
    """Sign a webhook request, and return the value of its `webhook-signature` header."""
    signed = f"{message_id}.{timestamp}.".encode() + body
    digest = hmac.digest(b64decode(secret.removeprefix(_PREFIX)), signed, "sha256")
    return f"v1,{b64encode(digest).decode()}"
