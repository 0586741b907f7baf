"""Finds the secret values of a cluster's configuration, so that they can be removed from logs."""

from __future__ import annotations

import base64
import html
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote, quote_plus, unquote

REDACTED: Final = "[redacted]"

_MAX_FILE_BYTES: Final = 2**20
# systemd's syntax: quoted parts, then unquoted text. Both may span lines. This module is sent to
# hosts, whose package may be too old to have `deploy.hosts.environment_file`.
_QUOTED: Final = r"""[ \t]*(?:'([^']*)'|"((?:[^"\\]|\\.)*)")"""
_ASSIGNMENT: Final = re.compile(
    rf"^[ \t]*(?:export[ \t]+)?(?P<name>\w+)[ \t]*="
    rf"(?P<quoted>(?:{_QUOTED})*)(?P<rest>(?:[^\n\\]|\\.)*)",
    re.DOTALL | re.MULTILINE,
)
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
        for password in _URL_PASSWORD.findall(value):
            yield from dict.fromkeys((password, unquote(password)))
        if not _HARMLESS_VARIABLE.search(name):
            yield from value.splitlines()  # as a log has them


def secrets_in_file(path: Path) -> list[str]:
    """Returns the secrets of an environment file, a libpq password file or a plain password file.

    The file's name decides its format. Raises `OSError`.
    """
    with path.open("rb") as file:
        lines = file.read(_MAX_FILE_BYTES).decode("utf-8-sig", "replace").splitlines()
    if path.name.endswith((".env", "environment")):
        assignments = _ASSIGNMENT.finditer("\n".join(lines))
        return list(secrets_in_variables((each["name"], _unescape(each)) for each in assignments))
    rows = filter(None, map(_PASSFILE_ROW.fullmatch, lines))
    return [*map(str.strip, lines), *(re.sub(r"\\(.)", r"\1", row[1]) for row in rows)]


def _unescape(assignment: re.Match[str]) -> str:
    """Returns an environment variable's value as systemd loads it, without quotes and escapes."""
    quoted = (
        single or re.sub(r'\\(?:\n|(["\\`$]))', r"\1", double)
        for single, double in re.findall(_QUOTED, assignment["quoted"], re.DOTALL)
    )
    return "".join(quoted) + re.sub(r"\\(?:\n|(.))", r"\1", assignment["rest"].strip())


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
