"""Parsers for the values in a merchant file. Each raises `InputError`."""

import re
import unicodedata
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final, Literal
from urllib.parse import urlsplit

from deploy.inputs.values import InputError, clean, parse_choice, parse_enum, parse_service, quote
from node.ledger.registry import Channel, Contract

_MAX_TERMINAL_CHARS: Final = 13
_MAX_NAME_CHARS: Final = 100
_MAX_EMAIL_CHARS: Final = 254
_MAX_URL_CHARS: Final = 500
_ATOM: Final = r"[A-Za-z0-9#$&'*+/=^_`{}~-]+"
_EMAIL: Final = re.compile(rf"{_ATOM}(?:\.{_ATOM})*@[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+")
_CARRIER_EMAIL: Final = re.compile(r'("?)([\w+-][\w.+-]*)\1@(.+)', re.ASCII)
_LIST_SEPARATORS: Final = ",;|、､・･\n"
_PLACEHOLDER: Final = re.compile(r"[-―─_]+|なし|無し?|n/a", re.I)
_DOMESTIC_NUMBER: Final = re.compile(r"0[256789]0\d{8}|0(?![5789]0)[1-9]\d{8}", re.ASCII)
_DECOMPOSED: Final = re.compile(".[\u0300-\u036f\u3099\u309a]+")
_LOOPBACK: Final = frozenset({"127.0.0.1", "::1", "localhost"})
_LANGUAGES: Final[Mapping[str, Literal["", "ja", "en"]]] = {
    "ja": "ja",
    "en": "en",
    "both": "",
    "japanese": "ja",
    "english": "en",
    "日本語": "ja",
    "英語": "en",
}
_CONTRACT_ALIASES: Final = {
    "クレジット": Contract.CREDIT,
    "交通系": Contract.TRANSIT_IC,
    "交通系IC": Contract.TRANSIT_IC,
}


def parse_merchant_id(text: str) -> str:
    """Parse a merchant id as the settlement API accepts it."""
    return _parse_id(text, 15)


def parse_terminal_id(text: str) -> str:
    """Parse a terminal id as the settlement API accepts it."""
    return _parse_id(text, _MAX_TERMINAL_CHARS)


def _parse_id(text: str, max_chars: int) -> str:
    """Parse a merchant or terminal id: letters, digits and hyphens."""
    name = clean(text)
    if len(name) <= max_chars and re.fullmatch(r"[A-Za-z0-9-]+", name):
        if not name.strip("-"):
            raise InputError(f"an id needs a letter or a digit, not only {quote(text)}")
        return name
    rounded = re.fullmatch(r"[\d.,]+E\+\d+", name, re.IGNORECASE)
    hint = "; a spreadsheet has rounded it: format the column as text" if rounded else ""
    raise InputError(
        f"expected 1 to {max_chars} ASCII letters, digits and hyphens, not {quote(text)}{hint}"
    )


def parse_terminal_ids(text: str, warn: Callable[[str], None]) -> list[str]:
    """Split text into terminal ids; raise `InputError` for ranges or ambiguous separators."""
    if re.fullmatch(r"\d{1,3}(,\d{3})+", clean(text)):
        raise InputError(f"{quote(text)} may be one id or several: remove or replace the commas")
    ids: list[str] = []
    for item in split_list(clean(text).replace("/", ","), spaces=False):
        if re.search(r"\w(\s+-\s+|\s*[~〜]\s*|\s+to\s+)\w", item):
            raise InputError(f"{quote(item)} looks like a range: list each terminal")
        parts = item.split()
        joined = "".join(parts)
        if joined.isdigit() and len(joined) <= _MAX_TERMINAL_CHARS and len({*map(len, parts)}) > 1:
            raise InputError(
                f"{quote(item)} may be one id or several: remove the spaces, or use semicolons"
            )
        if len(parts) > 1:
            warn("terminals: split at spaces into several ids; separate them with semicolons")
        ends = re.fullmatch(r"([A-Za-z]+)(\d+)-\1(\d+)", item)
        if ends and len(ends[2]) == len(ends[3]):
            warn("terminals: what looks like a range is read as one id")
        ids += map(parse_terminal_id, parts)
    return ids


def is_placeholder(text: str) -> bool:
    """Whether a cell says that it has no value, as `－` and `なし` do."""
    return bool(_PLACEHOLDER.fullmatch(clean(text)))


def parse_name(text: str) -> str:
    """Parse a display name. Line breaks become spaces, and other control characters are refused."""
    name = " ".join(re.sub("[\t\xa0]", " ", text).splitlines()).strip()
    # Only where needed, because NFC also replaces the variant kanji of some names.
    name = _DECOMPOSED.sub(lambda found: unicodedata.normalize("NFC", found[0]), name)
    if len(name) > _MAX_NAME_CHARS or any(unicodedata.category(each) == "Cc" for each in name):
        raise InputError(f"expected up to {_MAX_NAME_CHARS} printable characters: {quote(text)}")
    return name


def parse_language(text: str) -> Literal["", "ja", "en"]:
    """Parse the language of a merchant's notices; "" means both."""
    return _LANGUAGES[parse_choice(clean(text) or "both", _LANGUAGES)]


@lru_cache(maxsize=1024)
def parse_contracts(text: str) -> tuple[Contract, ...]:
    """Parse a list of contracts: `credit e-money`, `credit, transit IC` or `銀聯・交通系IC`."""
    found = set()
    for item in split_list(clean(text).replace("/", ","), spaces=False):
        try:
            found.add(_parse_contract(item))
        except InputError:
            found.update(map(_parse_contract, item.split()))
    return tuple(sorted(found))


def _parse_contract(text: str) -> Contract:
    """Parse one contract name, or one of its aliases."""
    name = unicodedata.normalize("NFKC", text)
    with suppress(InputError):
        return _CONTRACT_ALIASES.get(name.upper()) or Contract(parse_service(name))
    return parse_enum(name, Contract)


def split_list(text: str, *, spaces: bool = True) -> list[str]:
    """Split a spreadsheet cell into its items, at punctuation, line breaks or `spaces`."""
    items = re.split(rf"[{_LIST_SEPARATORS}\s]" if spaces else f"[{_LIST_SEPARATORS}]", clean(text))
    return [each.strip() for each in items if each.strip()]


def parse_email(text: str) -> str:
    """Parse a bare mail address, which is then safe in headers and SMTP commands."""
    address = clean(text)
    if len(address) > _MAX_EMAIL_CHARS or not _EMAIL.fullmatch(address):
        raise InputError(f"expected a mail address, such as a@shop.example, not {quote(text)}")
    mailbox, _, domain = address.partition("@")
    return f"{mailbox}@{domain.lower()}"


def parse_recipient(text: str) -> str:
    """Parse a mail address like `parse_email`, but accept misplaced dots, as in `a..b.@x.example`.

    Japanese mobile carriers issued such addresses until 2009. They are quoted as RFC 5321 requires.
    """
    found = _CARRIER_EMAIL.fullmatch(clean(text))
    if found is None:
        return parse_email(text)
    mailbox = found[2]
    with suppress(InputError):
        domain = parse_email(f"{'x' * len(mailbox)}@{found[3]}").partition("@")[2]
        return f'"{mailbox}"@{domain}' if ".." in f"{mailbox}." else f"{mailbox}@{domain}"
    return parse_email(text)


def parse_fax(text: str) -> str:
    """Parse a fax number into digits. One with a digit too few or many would reach someone else."""
    written = clean(text)
    if re.search(r"\d.*(\(\d+\)$|内線|ext|[x#])", written, re.IGNORECASE):
        raise InputError(f"a fax cannot be sent to an extension: {quote(text)}")
    number = re.sub(r"[-(). ]", "", re.sub(r"^(\+[\d -]+)\(0\)", r"\1", written))
    if not re.fullmatch(r"[0+][0-9]{8,15}", number):
        raise InputError(f"expected one number that starts with 0 or +, not {quote(text)}")
    number = re.sub(r"^\+810", "+81", number)
    domestic = re.sub(r"^\+81", "0", number)
    has_extra_digit = len(number) == 11 and re.match(r"\(?0\d\D", written)  # 06-… is not 060-…
    # 010 and 00 are the prefixes for international calls and for choosing a carrier.
    is_valid = re.match(r"\+|(010|00)\d{9}", domestic) or _DOMESTIC_NUMBER.fullmatch(domestic)
    if has_extra_digit or not is_valid:
        raise InputError(
            f"expected a Japanese number of 10 digits, or 11 after a prefix such as 050 or 090, "
            f"not {quote(text)}"
        )
    return number


def parse_webhook(text: str) -> str:
    """Parse an HTTPS URL without credentials. HTTP is accepted on loopback only."""
    url = clean(text)
    with suppress(ValueError):
        parts = urlsplit(url)
        secure = parts.scheme == "https" or (parts.scheme == "http" and parts.hostname in _LOOPBACK)
        plain = len(url) <= _MAX_URL_CHARS and re.fullmatch(r"[!-~]+", url)
        if secure and plain and parts.hostname and parts.port != 0 and "@" not in parts.netloc:
            return url
    raise InputError(f"expected an ASCII https:// URL without a user name, not {quote(text)}")


def parse_addresses(channel: Channel, text: str) -> list[str]:
    """Parse a list of addresses. A URL may hold commas, and a fax number spaces."""
    if channel is Channel.WEBHOOK:
        items = re.split(r"[,;]?\s+|[,;|](?=https?://)|[、､・･]", clean(text))
        items = [each for each in items if each not in (",", ";", "|", "/")]
    elif channel is Channel.EMAIL:  # a slash may be part of a mailbox, but not of a domain
        items = split_list(re.sub(r"(@[\w.-]+)\s*/", r"\1,", clean(text)))
    else:
        items = split_list(clean(text).replace("/", ","), spaces=False)
    return [_ADDRESS_PARSERS[channel](each) for each in items if each]


_ADDRESS_PARSERS: Final[Mapping[Channel, Callable[[str], str]]] = {
    Channel.EMAIL: parse_recipient,
    Channel.FAX: parse_fax,
    Channel.WEBHOOK: parse_webhook,
}
