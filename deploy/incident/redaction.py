"""Removes keys, passwords, card tokens and card numbers from text and JSON documents."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from deploy.incident.known_secrets import REDACTED, KnownSecrets
from kessai_wire.validation import passes_luhn

_LABEL: Final = (
    r"(?:password|passwd|passphrase|secret|token|credentials?|authorization|signature"
    r"|(?:api|access|secret|private|webhook|signing)[_-]?key(?:_id)?)"
)
_SECRET_FIELD: Final = re.compile(rf"{_LABEL}$", re.IGNORECASE)
_SCHEME: Final = r"(?i:(?:bearer|basic|token) )?"
_AFTER_ESCAPE: Final = r"(?<=\\[nrt])|(?<=\\u[0-9A-Fa-f]{4})|(?<=%[0-9A-Fa-f]{2})|(?<=[\d\[]m)"
"""A word also starts after a JSON, URL or colour escape, which ends in a letter or digit."""

_VALUE: Final = (
    rf"""(?P<secret>(?!{_SCHEME}\\*["']?\[redacted\])"""
    r"""(?:\\+".*?\\+"|b?"(?:\\.|[^"\\])*"|b?'(?:\\.|[^'\\])*'"""
    rf"""|{_SCHEME}[^\s"']\S*|["']\S+))"""
)
_PATTERNS: Final = (
    # A log has a key's body on separate lines, which the next pattern matches.
    (
        "private key",
        r"(?P<secret>-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?:.*?-----END [A-Z ]*-----|.*))",
    ),
    (
        "private key",
        r"(?<![A-Za-z0-9+/])(?=[a-z0-9+/]*[A-Z])(?=[A-Z0-9+/]*[a-z])(?=[A-Za-z/]*[0-9+])"
        r"(?P<secret>[A-Za-z0-9+/]{60,}=*)",
    ),
    ("backup key", r"(?P<secret>(?i:AGE-SECRET-KEY-)\w+)"),
    ("webhook secret", r"(?P<secret>whsec_[A-Za-z0-9+/=]+)"),
    ("access key", r"(?P<secret>(?:AKIA|ASIA)[A-Z0-9]{16})"),
    ("password in a URL", r":(?:\\*/){2}[^/:@\s]*:(?P<secret>(?!\[redacted\]@)\S{1,512})@"),
    ("password in a URL", r"(?i:%3A%2F%2F[\w.-]*%3A)(?P<secret>(?!\[redacted\]%40)\S{1,512})%40"),
    # The ledger key of an account or coupon, SERVICE:TOKEN, as audits and damage reports quote it.
    ("card token", r"""(?<![^\s'"({,])[1-9]:(?P<secret>[\w-]{4,64})(?![\w-]|[.:]\w)"""),
    ("labelled secret", rf"""(?i:{_LABEL})\\*["']?\s{{0,8}}(?>=>|[=:]|%3[Dd])\s{{0,8}}{_VALUE}"""),
    ("labelled secret", rf"\(b?'[\w-]{{0,30}}(?i:{_LABEL})', {_VALUE}"),
    ("labelled secret", rf"--card={_VALUE}"),
    ("labelled secret", rf"--(?i:card|[a-z-]{{0,30}}{_LABEL}) {_VALUE}"),
    ("labelled secret", rf"(?:Bearer|PASSWORD) {_VALUE}"),
)
_RULES: Final = tuple((kind, re.compile(pattern)) for kind, pattern in _PATTERNS)
_CARD_TOKEN: Final = re.compile(rf"(?=tok)(?:(?<![A-Za-z0-9])|{_AFTER_ESCAPE})tok[-_][\w-]+")
_SECRET_OPTION: Final = re.compile(rf"--(?:card|[a-z-]*{_LABEL})")
# Unix times in ms, µs and ns start with 1, and no card number does.
_CARD_NUMBER: Final = re.compile(
    rf"(?=[2-6]\d\d)(?:(?<![^\W_])|{_AFTER_ESCAPE})(?<!\d\.)(?!(?<=%)2[027][2-6]\d{{14}})"
    r"(?:[2-6]\d{12,18}|[2-6]\d{3}(?:[ -]\d{4}){3}|3\d{3}[ -]\d{6}[ -]\d{4,5})"
    r"(?![^\W_])"
)
_MAY_MATCH: Final = re.compile(
    r"pass|secret|tok|credential|authorization|signature|key|whsec|a[ks]ia|@|--card|bearer"
    r"|%40|\d:[\w-]{4}|[a-z0-9+/]{60}"
)
"""Matches the lower case of any text that a rule matches. It spares most lines the rules."""


class Redactor:
    """Finds and replaces the `known` secret values, and text that looks like a secret.

    `names` are a cluster's names and addresses. They are kept, even a host called "tok-1".
    """

    def __init__(self, known: Iterable[str] = (), names: Iterable[str] = ()) -> None:
        public = " ".join(names)
        self._known = KnownSecrets(value for value in known if value not in public)
        self._not_tokens = set(_CARD_TOKEN.findall(public))

    def redact(self, text: str) -> str:
        """Returns `text` with each secret replaced by a marker."""
        # A replacement can complete another match, as by ending a word.
        while (redacted := self._apply_rules(text)[0]) != text:
            text = redacted
        return text

    def find(self, text: str) -> list[str]:
        """Scans `text` for secrets, and returns the types found, such as "card number"."""
        return self._apply_rules(text)[1]

    def redact_document(self, value: Any, name: str = "") -> Any:
        """Redacts every string of a decoded JSON document, and each field named like a secret."""
        if isinstance(value, dict):
            return {self.redact(k): self.redact_document(each, k) for k, each in value.items()}
        if isinstance(value, list | tuple):
            return [self.redact_document(each, label) for label, each in _label_items(value, name)]
        if _is_secret_field(name, value):
            return REDACTED
        return self.redact(value) if isinstance(value, str) else value

    def find_in_document(self, value: Any, name: str = "") -> Iterator[str]:
        """Yields the kinds of secret in a decoded JSON document."""
        if isinstance(value, dict):
            for key, each in value.items():
                yield from self.find(key)
                yield from self.find_in_document(each, key)
        elif isinstance(value, list):
            for label, each in _label_items(value, name):
                yield from self.find_in_document(each, label)
        elif _is_secret_field(name, value):
            yield "labelled secret"
        elif isinstance(value, str):
            yield from self.find(value)

    def _apply_rules(self, text: str) -> tuple[str, list[str]]:
        """Redacts `text` in one pass; returns the result and the types of secret found."""
        redacted = self._known.redact(text)
        kinds = ["known secret"] if redacted != text else []
        if _MAY_MATCH.search(redacted.lower()):
            for kind, pattern in _RULES:
                redacted, count = pattern.subn(_replace_secret_group, redacted)
                kinds += [kind] if count else []
        for kind, pattern, replace in (
            ("card token", _CARD_TOKEN, self._replace_card_token),
            ("card number", _CARD_NUMBER, _replace_card_number),
        ):
            before, redacted = redacted, pattern.sub(replace, redacted)
            kinds += [kind] if redacted != before else []
        return redacted, kinds

    def _replace_card_token(self, found: re.Match[str]) -> str:
        """Redacts text that looks like a card token, unless it is a name from the topology."""
        return found[0] if found[0] in self._not_tokens else REDACTED


def _label_items(items: Sequence[Any], name: str) -> Iterator[tuple[str, Any]]:
    """Yields (field name, item) for a JSON array, naming values of password options "secret".

    Other items get the array's name.
    """
    for before, item in zip(("", *items), items, strict=False):
        is_secret = isinstance(before, str) and _SECRET_OPTION.fullmatch(before)
        yield "secret" if is_secret else name, item


def _is_secret_field(name: str, value: object) -> bool:
    """Whether a JSON field is named like a secret, and still has its value."""
    return bool(value) and value != REDACTED and bool(_SECRET_FIELD.search(name))


def _replace_secret_group(found: re.Match[str]) -> str:
    """Returns a regex match's text with its `secret` group replaced by a redaction marker."""
    text, (start, end) = found.string, found.span("secret")
    return text[found.start() : start] + REDACTED + text[end : found.end()]


def _replace_card_number(found: re.Match[str]) -> str:
    """Returns the marker if the matched digits have a valid check digit, or else the match."""
    return REDACTED if passes_luhn(re.sub("[ -]", "", found[0])) else found[0]
