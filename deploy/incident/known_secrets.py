"""Finds the secret values of a cluster's configuration, so that they can be removed from logs."""

from __future__ import annotations

import base64
import html
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote, quote_plus

REDACTED: Final = "[redacted]"

_MAX_FILE_BYTES: Final = 2**20
_ASSIGNMENT: Final = re.compile(r"\s*(?:export\s+)?(\w+)\s*=\s*(.*?)\s*")
_HARMLESS_VARIABLE: Final = re.compile(
    r"(?:^|_|^PG)(?:REGION|URL|URL_S3|ENDPOINT|PROXY|LANG|TZ|BUNDLE|PATH|FILE|DIR|HOST|PORT|USER"
    r"|DATABASE|SSLMODE|SERVICE|PASSFILE)$",
    re.IGNORECASE,
)
_PASSFILE_ROW: Final = re.compile(r"(?:(?:\\.|[^:\\])*:){4}(.+)")
_URL_PASSWORD: Final = re.compile(r"://[^/:@\s]*:(\S+)@")


def secrets_in_variables(variables: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yields each environment variable's value, unless its name shows that it is no secret."""
    for name, value in variables:
        yield from _URL_PASSWORD.findall(value)
        if not _HARMLESS_VARIABLE.search(name):
            yield value


def secrets_in_file(path: Path) -> list[str]:
    """Returns the secrets of an environment file, a libpq password file or a plain password file.

    The file's name decides its format. Raises `OSError`.
    """
    with path.open("rb") as file:
        lines = file.read(_MAX_FILE_BYTES).decode("utf-8-sig", "replace").splitlines()
    if path.name.endswith((".env", "environment")):
        assignments = filter(None, map(_ASSIGNMENT.fullmatch, lines))
        return list(secrets_in_variables((each[1], _unquote(each[2])) for each in assignments))
    rows = filter(None, map(_PASSFILE_ROW.fullmatch, lines))
    return [*map(str.strip, lines), *(re.sub(r"\\(.)", r"\1", row[1]) for row in rows)]


def _unquote(value: str) -> str:
    """Removes the quotes around the value of an environment variable."""
    return value[1:-1] if value[:1] in ("'", '"') and value.endswith(value[0]) else value


def is_distinctive(value: str) -> bool:
    """Whether a secret is long enough to search logs for without matching ordinary words."""
    return len(value) >= (12 if re.fullmatch(r"[a-z]+|[\d.]+", value) else 6)


class KnownSecrets:
    """Replaces given values in text, also where they are escaped or base64-encoded."""

    def __init__(self, values: Iterable[str] = ()) -> None:
        forms = {form for value in values if is_distinctive(value) for form in _encodings(value)}
        # Longest first, because one secret may contain another.
        self._forms = sorted((each for each in forms if each not in REDACTED), key=len)[::-1]

    def redact(self, text: str) -> str:
        """Returns `text` with every known password or key replaced by a redaction marker."""
        for form in self._forms:
            text = text.replace(form, REDACTED)
        return text


def _encodings(value: str) -> Iterator[str]:
    """Yields a secret as it is, and as Python, HTML, JSON, URL and base64 would encode it."""
    raw = value.encode(errors="replace")
    yield from (value, repr(value)[1:-1], html.escape(value))
    yield from (json.dumps(value, ensure_ascii=each)[1:-1] for each in (True, False))
    yield from (quote(raw), quote(raw, safe=""), quote_plus(raw))
    yield base64.b64encode(raw).decode().rstrip("=")
