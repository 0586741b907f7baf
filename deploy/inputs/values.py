"""One parser for each kind of value that users type, in files and in options.

Every parser ignores surrounding white space, accepts full-width characters, and raises `InputError`
with a valid example. Ambiguous input, such as `1,5` or `01/02/2024`, is refused.
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Final, Literal, TypeVar

from node.ledger.commands import Service
from node.ledger.services import WORDINGS
from node.ledger.validation import holds_card_number

JST: Final = timezone(timedelta(hours=9), "JST")
INT64_MAX: Final = 2**63 - 1

Unit = Literal["ms", "s", "min"]
_E = TypeVar("_E", bound=Enum)

_ASCII: Final = {
    **{code: chr(code - 0xFEE0) for code in range(0xFF01, 0xFF5F)},  # full-width forms
    **dict.fromkeys([0xA0, *range(0x2000, 0x200B), 0x202F, 0x205F, 0x3000], " "),
    **dict.fromkeys([*range(0x2010, 0x2016), 0x2212, 0x30FC, 0xFF70], "-"),
    **dict.fromkeys([*range(0x200B, 0x2010), 0x2060, 0xFEFF], ""),  # zero-width
}
_MS_PER_UNIT: Final = {
    **dict.fromkeys(["ms", "msec", "millisecond", "milliseconds", "ミリ秒"], 1),
    **dict.fromkeys(["s", "sec", "secs", "second", "seconds", "秒"], 1000),
    **dict.fromkeys(["m", "min", "mins", "minute", "minutes", "分"], 60_000),
    **dict.fromkeys(["h", "hr", "hour", "hours", "時間"], 3_600_000),
    **dict.fromkeys(["d", "day", "days", "日"], 86_400_000),
}
_LONGEST: Final = 80
_DIGITS: Final = r"(?:(?:[1-9]\d{0,2}(?:,\d{3})+|\d+(?:_\d+)*)(?:\.\d*)?|\.\d+)"
_NUMBER: Final = rf"[+-]?{_DIGITS}(?:e[+-]?\d\d?)?"
_SPAN: Final = rf"({_DIGITS}) *({'|'.join(sorted(_MS_PER_UNIT, key=len, reverse=True))}) *"
_DATE: Final = r"\d{4}[-/.年]\d\d?[-/.月]\d\d?日?|\d{8}"
_CLOCK: Final = (
    r"(\d\d?)[:時]([0-5]\d)(?:[:分]([0-5]\d(?:\.\d+)?)秒?|分)?"
    r" *(z|utc|jst|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d)?)?"
)
_YEARS: Final = range(1970, 9999)


class InputError(ValueError):
    """Invalid user input. The message is complete and can be shown as it is."""


def to_ascii(text: str) -> str:
    """Replace full-width characters, special spaces and dashes with their ASCII equivalents."""
    return text.translate(_ASCII)


def clean(text: str) -> str:
    """Normalise a typed or pasted identifier: `to_ascii`, without surrounding white space."""
    return to_ascii(text).strip()


def quote(value: object) -> str:
    """Format a value for an error message: on one line, shortened, and without card numbers."""
    shown = repr(value) if isinstance(value, str) else str(value)
    if holds_card_number(str(value)[: 2 * _LONGEST]):
        shown = re.sub(r"\d", "*", shown)
    return shown if len(shown) <= _LONGEST else f"{shown[:_LONGEST]}..."


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return ` (did you mean 'x'?)` for the closest of `known`, or "" if none is close."""
    spellings = {_fold(each): each for each in known}
    near = difflib.get_close_matches(_fold(name[:_LONGEST]), spellings, n=1)
    return f" (did you mean {spellings[near[0]]!r}?)" if near else ""


def parse_choice(text: str, known: Iterable[str]) -> str:
    """Return the entry of `known` that `text` names, in any case and with `-`, `_` or a space."""
    names = list(known)
    if text in names:
        return text
    matches = [name for name in names if _fold(name) == _fold(text)]
    if len(matches) == 1:
        return matches[0]
    raise InputError(
        f"expected one of {', '.join(names)}, not {quote(text)}{did_you_mean(text, names)}"
    )


def parse_enum(text: str, members: Iterable[_E]) -> _E:
    """Return the member that `text` names. `members` is an enum or some of its members."""
    named = {each.name.lower().replace("_", "-"): each for each in members}
    return named[parse_choice(text, named)]


def parse_service(text: str) -> Service:
    """Parse a service name: `e-money`, `E_MONEY`, `SERVICE_E_MONEY` or `電子マネー`."""
    name = _fold(unicodedata.normalize("NFKC", text))  # half-width katakana
    if name == "クレジット":
        return Service.CREDIT
    for service, wording in WORDINGS.items():
        if name in (_fold(wording.name_ja), _fold(f"service {service.name}")):
            return service
    return parse_enum(text, WORDINGS)


def parse_number(text: str) -> float:
    """Parse a finite number: `2.5`, `1,000` or `1e3`."""
    return float(_number(text, "a number, such as 2.5 or 1,000"))


def parse_integer(text: str) -> int:
    """Parse a whole number: `1000` or `1,000`."""
    expected = "a whole number, such as 3 or 1,000"
    if "." in clean(text):  # 1.000 means a thousand in some countries
        raise _invalid(expected, text)
    number = _number(text, expected)
    if number != int(number):
        raise _invalid(expected, text)
    return int(number)


def parse_amount(text: str) -> int:
    """Parse an amount in minor units that fits in 64 bits: `1080`, `¥1,080` or `1080円`."""
    # CP932 has the yen sign where ASCII has the backslash.
    if found := _match(r"(?:[¥￥\\]|jpy)? *([+-]?[\d,_]+) *(?:円|yen|jpy)?", text):
        with suppress(InputError):
            if abs(amount := parse_integer(found[1])) <= INT64_MAX:
                return amount
    raise _invalid("a whole amount of up to 18 digits, such as 1080 or ¥1,080", text)


def parse_duration(text: str, unit: Unit = "s") -> float:
    """Parse `300ms`, `30s` or `1h30m` and return it in `unit`, the unit of a bare number too."""
    if found := _match(rf"([+-]?)(?:{_SPAN})+", text):
        spans = re.findall(_SPAN, found[0])
        total_ms = sum(_decimal(count) * _MS_PER_UNIT[name] for count, name in spans)
        return float((-total_ms if found[1] == "-" else total_ms) / _MS_PER_UNIT[unit])
    bare = {"ms": "milliseconds", "s": "seconds", "min": "minutes"}[unit]
    return float(_number(text, f"a duration, such as 300ms, 30s, 1h30m or a number of {bare}"))


def parse_date(text: str) -> date:
    """Parse a date, year first: `2017-05-29`, `2017/5/29`, `20170529` or `2017年5月29日`."""
    if found := _match(_DATE, text):
        year, month, day = map(int, re.findall(r"^\d{4}|\d\d?", found[0]))
        if year in _YEARS:
            with suppress(ValueError):
                return date(year, month, day)
    raise _invalid("a date from 1970 on, such as 2017-05-29", text)


def parse_time(text: str) -> time:
    """Parse `1:30` or `03:30:00+09:00` into a time of day in Japan, without a time zone."""
    moment = _on_day(date(2000, 1, 1), text)
    if moment is None:
        raise _invalid("a time of day, such as 03:30", text)
    return moment.time()


def parse_datetime(text: str) -> datetime:
    """Parse a date and time into an aware `datetime` in `JST`, the zone assumed if none is given.

    `24:00` is the end of the day.
    """
    if found := _match(rf"({_DATE})(?:t| +|(?<=日))(.+)", text):
        with suppress(InputError):
            if moment := _on_day(parse_date(found[1]), found[2]):
                return moment
    raise _invalid("a date and time, such as 2017-05-29 03:00", text)


def _on_day(day: date, clock: str) -> datetime | None:
    found = _match(_CLOCK, clock)
    if found is None:
        return None
    hours, minutes, seconds, zone = found.groups()
    elapsed = timedelta(hours=int(hours), minutes=int(minutes), seconds=float(seconds or 0))
    if elapsed > timedelta(days=1):
        return None
    offset = {None: "+09", "jst": "+09", "z": "+00", "utc": "+00"}.get(zone, zone)
    return (datetime.fromisoformat(f"{day}T00:00{offset}") + elapsed).astimezone(JST)


def _number(text: str, expected: str) -> Decimal:
    found = _match(_NUMBER, text)
    if found is None:
        raise _invalid(expected, text)
    return _decimal(found[0])


def _decimal(digits: str) -> Decimal:
    return Decimal(digits.replace(",", ""))


def _match(pattern: str, text: str) -> re.Match[str] | None:
    text = clean(text).lower()
    return re.fullmatch(pattern, text, re.ASCII) if len(text) <= _LONGEST else None


def _fold(name: str) -> str:
    return re.sub(r"[-_ ]", "", clean(name)).casefold()


def _invalid(expected: str, text: str) -> InputError:
    return InputError(f"expected {expected}, not {quote(text)}")
