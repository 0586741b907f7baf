"""One parser for each kind of value that users type, in files and in options.

Every parser ignores surrounding white space, accepts full-width characters, and raises `InputError`
with a valid example. Ambiguous input, such as `1,5` or `01/02/2024`, is refused.
"""

import difflib
import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from typing import Final, Literal, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from kessai_wire.values import JST
from node.ledger.commands import Service
from node.ledger.services import WORDINGS
from node.ledger.validation import holds_card_number

INT64_MAX: Final = 2**63 - 1

Unit = Literal["ms", "s", "min"]
DateOrder = Literal["day first", "month first"]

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
_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june", "july"),
    *("august", "september", "october", "november", "december"),
)
WEEKDAYS: Final = ("月mon", "火tue", "水wed", "木thu", "金fri", "土sat", "日sun")
_ERAS: Final = {"r": 2018, "令和": 2018, "h": 1988, "平成": 1988}
"""The year before the first of each Japanese era."""
_DATE: Final = (
    r"(?:(?P<year>\d{4})|(?P<era>[rh]|令和|平成) ?(?P<era_year>\d\d?|元))"
    r"(?:[-/.]| ?年 *)(?P<month>\d\d?)(?:[-/.]| ?月 *)(?P<day>\d\d?)(?!\d)(?: ?日)?"
    r"|(?P<compact>\d{8})"
    r"|(?P<left>\d\d?|[a-z]{3,9})[-/. ] ?(?P<right>\d\d?|[a-z]{3,9})(?:[-/.]|,? )(?P<last>\d{4})"
)
_DATE_AND_REST: Final = (
    rf"(?:{_DATE})(?: *\(?(?P<weekday>[月火水木金土日]|mon|tue|wed|thu|fri|sat|sun)(?:曜日?)?\)?)?"
    r"(?P<rest>.*)"
)
_CLOCK: Final = (
    r"(?P<before>午前|午後|am|pm)? *(?P<hours>\d\d?)"
    r"(?::(?P<minutes>[0-5]\d)(?::(?P<seconds>[0-5]\d(?:[.,]\d+)?))?"
    r"|時(?:(?P<minutes_ja>[0-5]?\d)(?:分(?:(?P<seconds_ja>[0-5]?\d(?:\.\d+)?)秒?)?)?)?)"
    r" *(?P<after>午前|午後|[ap]\.?m\.?)?"
    r" *(?P<zone>z|utc|[a-z]{2,3}t|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d)?)?"
)
_TIME_RANGE: Final = (
    r"(.*\d[:時][\d:分秒]*(?: ?[ap]m)?)(?: *[~〜] *|-| +- +| to )(\d[\d:時分秒 apm]*)"
)
_MAX_HOURS: Final = 48
_NUMBER_HINTS: Final = (
    (r"\D*\d{1,3}(\.\d{3})+\D*", "; its dot may be a decimal mark or separate thousands"),
    (r"\d+,\d\d?", "; its comma may be a decimal mark or separate two values"),
    (r"\d(\.\d+)?e\+\d+", "; a spreadsheet may have rounded it, so format the cell as a number"),
)
_ZERO_DECIMALS: Final = re.compile(
    r"""(?: \.(?:00?|0{4,})
          | (?:(?<=\d{4})|(?<=,\d{3}))\.000  # in 12.000, these may be thousands
          | (?<![.,]\d{3}),00?
          | (?<=\d{4}),0{4,}  # 10,0000 may be a mistyped 100,000
        )(?=\)?$)""",
    re.VERBOSE,
)
_YEARS: Final = range(1970, 9999)


class InputError(ValueError):
    """Invalid user input. The message is complete and can be shown as it is."""


class UnknownValueError(InputError):
    """`text` is none of the expected words or codes. In a table, a `value` rule can explain it."""

    def __init__(self, message: str, text: str = "") -> None:
        super().__init__(message)
        self.text = text


class AmbiguousDateError(InputError):
    """A date's day and month may be swapped. In a table, the `dates` rule gives their order."""


class DecimalMarkError(InputError):
    """A number's point or comma has two readings. In a table, the `decimal` rule decides."""


class UnknownZoneError(InputError):
    """A time ends in a zone's abbreviation. In a table, a `unit` rule can name that zone."""


class Clock(NamedTuple):
    """A time of day. `resolution_s` is 60 or 1, or 0 if it has a fraction of a second."""

    since_midnight: timedelta
    zone: tzinfo
    resolution_s: int

    def on(self, day: date) -> datetime:
        """Return this time of day on `day` as a `JST` datetime.

        An hour from 24 on belongs to the next day.
        """
        return (datetime.combine(day, time(), self.zone) + self.since_midnight).astimezone(JST)


def to_ascii(text: str) -> str:
    """Replace full-width characters, special spaces and dashes with their ASCII equivalents."""
    return str(text) if text.isascii() else text.translate(_ASCII)


def clean(text: str) -> str:
    """Normalise a typed or pasted identifier: `to_ascii`, without surrounding white space."""
    return to_ascii(text).strip()


def quote(value: object) -> str:
    """Return user input quoted and truncated for an error message, masking card numbers."""
    shown = repr(value) if isinstance(value, str) else str(value)
    if holds_card_number(str(value)[: 2 * _LONGEST]):
        shown = re.sub(r"\d", "*", shown)
    return shown if len(shown) <= _LONGEST else f"{shown[:_LONGEST]}..."


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return ` (did you mean 'x'?)` for the closest of `known`, or "" if none is close."""
    meant = closest(name, known)
    return f" (did you mean {meant!r}?)" if meant else ""


def closest(name: str, known: Iterable[str], cutoff: float = 0.6) -> str:
    """Return the entry of `known` that `name` most resembles, or "" if none is close."""
    spellings = {_fold(each): each for each in known}
    near = difflib.get_close_matches(_fold(name[:_LONGEST]), spellings, n=1, cutoff=cutoff)
    return spellings[near[0]] if near else ""


def parse_choice(text: str, known: Iterable[str]) -> str:
    """Return the entry of `known` that `text` names, in any case and with `-`, `_` or a space."""
    names = list(known)
    if text in names:
        return text
    matches = [name for name in names if _fold(name) == _fold(text)]
    if len(matches) == 1:
        return matches[0]
    raise UnknownValueError(
        f"expected one of {', '.join(names)}, not {quote(text)}{did_you_mean(text, names)}", text
    )


def parse_enum[E: Enum](text: str, members: Iterable[E]) -> E:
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
    return float(_parse_decimal(text, "a number, such as 2.5 or 1,000"))


def parse_integer(text: str) -> int:
    """Parse a whole number: `1000` or `1,000`."""
    expected = "a whole number, such as 3 or 1,000"
    if "." in clean(text):  # 1.000 means a thousand in some countries
        raise _invalid(expected, text)
    number = _parse_decimal(text, expected)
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
    raise _invalid_number("a whole amount of up to 18 digits, such as 1080 or ¥1,080", text)


def parse_signed_amount(text: str) -> int:
    """Parse an amount, including the forms `500.00`, `-¥500`, `▲500`, `(500)` and `1.080E+03`."""
    if text.isascii() and text.isdigit() and len(text) < len(str(INT64_MAX)):
        return int(text)
    text = _ZERO_DECIMALS.sub("", clean(text))
    # A spreadsheet may have rounded the number, unless all its digits are shown.
    if (found := _match(r"(-?\d)\.(\d+)e\+(\d\d)", text)) and len(found[2]) >= int(found[3]):
        text = f"{Decimal(found[0]).normalize():f}"
    if negative := re.fullmatch(r"[-▲△](.+)|\((.+)\)", text):
        return -abs(parse_amount(negative[1] or negative[2]))
    return parse_amount(text)


def parse_duration(text: str, unit: Unit = "s") -> float:
    """Parse `300ms`, `30s` or `1h30m` and return it in `unit`, the unit of a bare number too."""
    if found := _match(rf"([+-]?)(?:{_SPAN})+", text):
        spans = re.findall(_SPAN, found[0])
        total_ms = sum(_decimal(count) * _MS_PER_UNIT[name] for count, name in spans)
        return float((-total_ms if found[1] == "-" else total_ms) / _MS_PER_UNIT[unit])
    bare = {"ms": "milliseconds", "s": "seconds", "min": "minutes"}[unit]
    return float(
        _parse_decimal(text, f"a duration, such as 300ms, 30s, 1h30m or a number of {bare}")
    )


def parse_date(text: str, order: DateOrder | None = None) -> date:
    """Parse `2017-05-29`, `20170529`, `2017年5月29日(月)`, `H29.5.29` or `29 May 2017`.

    `order` decides a date such as `05/06/2017`, which is otherwise refused.
    """
    day, rest = split_date(text, order)
    # Databases export a date as its midnight.
    if day is None or not re.fullmatch(r"(00?:00(:00(\.0+)?)?|12:00(:00)? am)?", rest):
        problem = _invalid("a date from 1970 on, such as 2017-05-29", text)
        raise InputError(f"{problem}{serial_date_hint(text)}")
    return day


def parse_time(text: str) -> time:
    """Parse `1:30` or `03:30:00+09:00` into a time of day in Japan, without a time zone."""
    clock = parse_clock(text)
    moment = clock.on(date(2000, 1, 1))
    if clock.since_midnight > timedelta(days=1):
        raise InputError(f"the hour of {quote(text)} is above 24; write it such as {moment:%H:%M}")
    return moment.time()


def parse_datetime(text: str) -> datetime:
    """Parse a date and time into an aware `datetime` in `JST`, the zone assumed if none is given.

    `24:00` is the end of the day, and `25:00` an hour later.
    """
    day, rest = split_date(text)
    if day is None or not rest:
        raise _invalid("a date and time, such as 2017-05-29 03:00", text)
    return parse_clock(rest, dated=True).on(day)


def parse_clock(
    text: str, *, dated: bool = False, offset: bool = False, zone: tzinfo = JST
) -> Clock:
    """Parse `13:05`, `13:05:09.5+09:00`, `1:05 PM`, `午後1時5分` or `25:00`.

    After a date (`dated`), `130509` and a leading `T` are accepted too. `09:00-10:00` is refused
    as a range, unless that `T` or the caller's knowledge (`offset`) makes its end a UTC offset.
    A time without an offset is in `zone`, and may end in one of its abbreviations.
    """
    normal = clean(text).lower()
    if dated:
        offset, normal = offset or normal.startswith("t"), normal.removeprefix("t")
        if compact := _match(r"(\d\d)(\d\d)(\d\d(?:\.\d+)?)?(z|\+[\d:]+|-\d{4})?", normal):
            normal = ":".join(filter(None, compact.groups()[:3])) + (compact[4] or "")
    if not offset and (ends := split_time_range(normal)):
        raise InputError(
            f"{quote(text)} is a range of times, or a time with a UTC offset; write one time, "
            f"such as {ends[0]}, and any offset after its seconds"
        )
    if found := _match(_CLOCK, normal):
        hours, half = int(found["hours"]), found["before"] or found["after"]
        if hours < (13 if half else _MAX_HOURS):
            if half:
                hours = hours % 12 + 12 * half.startswith(("p", "午後"))
            minutes = int(found["minutes"] or found["minutes_ja"] or 0)
            seconds = (found["seconds"] or found["seconds_ja"] or "").replace(",", ".")
            elapsed = timedelta(seconds=3600 * hours + 60 * minutes + float(seconds or 0))
            return Clock(
                elapsed,
                _resolve_zone(found["zone"], zone, text) if found["zone"] else zone,
                0 if "." in seconds else 1 if seconds else 60,
            )
    raise _invalid("a time of day, such as 03:30", text)


def split_time_range(text: str) -> tuple[str, str] | None:
    """Split a time range such as `9:00-10:00` or `9時～10時` into its start and end.

    Returns None for other text, such as `9:00:00-10:00`.
    """
    found = _match(_TIME_RANGE, text)
    if found is None:
        return None
    is_offset = re.search(r"(:\d\d:\d\d-\d\d(:\d\d)?|-\d{4}|t\d\d:\d\d-[\d:]+)$", found[0])
    return None if is_offset else (found[1], found[2])


def split_date(text: str, order: DateOrder | None = None) -> tuple[date | None, str]:
    """Split an input text into its leading date, if any, and the normalised remainder.

    Raises `InputError` for a date that is impossible or has two readings.
    """
    found = _match(_DATE_AND_REST, text)
    if found is None:
        if _match(r"\d\d?[-/]\d\d?([-/]\d\d)?( .*)?|\d\d?月.*", text):
            raise _invalid("a date with a year of four digits, such as 2017-05-29", text)
        return None, clean(text).lower()
    days = _list_days(found.string[: found.start("rest")], order)
    if not days:
        raise _invalid("a date from 1970 on, such as 2017-05-29", text)
    if len(days) > 1:
        raise AmbiguousDateError(
            f"{quote(text)} may be {days[0]} or {days[1]}; write the year first, such as {days[0]}"
        )
    if found["weekday"] and found["weekday"] not in WEEKDAYS[days[0].weekday()]:
        raise InputError(f"{quote(text)} has the wrong weekday: {days[0]} is a {days[0]:%A}")
    return days[0], found["rest"].lstrip(", ")


def serial_date_hint(text: str) -> str:
    """Advice for an error message if `text` looks like an unformatted Excel date, else ""."""
    is_serial = _match(r"[3-6]\d{4}(\.\d+)?", text)
    return "; if this is an Excel date, format the cell as one" if is_serial else ""


def date_order(text: str) -> DateOrder | None:
    """Return whether day or month comes first in the date that starts `text`; None if unclear."""
    found = _match(_DATE_AND_REST, text)
    readings = _date_readings(found) if found else {}
    return next(iter(readings)) if len(readings) == 1 else None


@lru_cache(maxsize=1024)  # the rows of a table share a few dates
def _list_days(text: str, order: DateOrder | None) -> tuple[date, ...]:
    """Return the days that a date without a time can mean, the earliest first."""
    found = _match(_DATE_AND_REST, text)
    readings = _date_readings(found) if found else {}
    return tuple(sorted({day for each, day in readings.items() if order in (None, each)}))


def _date_readings(found: re.Match[str]) -> dict[DateOrder, date]:
    """Returns the valid dates that a matched text can mean, read day first and month first.

    Where the form fixes the order, both readings give the same date.
    """
    if compact := found["compact"]:
        year, month, day = int(compact[:4]), compact[4:6], compact[6:]
    elif found["last"]:
        year, month, day = int(found["last"]), found["left"], found["right"]
    else:
        year = _ERAS.get(found["era"], 0) + int(
            found["year"] or found["era_year"].replace("元", "1")
        )
        month, day = found["month"], found["day"]
    if day.isalpha():
        month, day = day, month
    if month.isalpha():
        month = next((str(n) for n, name in enumerate(_MONTHS, 1) if name.startswith(month)), "0")
    swaps = found["last"] and (found["left"] + found["right"]).isdigit()
    orders: dict[DateOrder, tuple[str, str]] = {
        "month first": (month, day),
        "day first": (day, month) if swaps else (month, day),
    }
    readings = {}
    for order, (month, day) in orders.items():
        with suppress(ValueError):
            readings[order] = date(year, int(month), int(day))
    return readings if year in _YEARS else {}


def find_zone(text: str) -> tzinfo | None:
    """Return the time zone `UTC`, `JST`, `-08:00` or `America/Los_Angeles`; None for other text."""
    if found := _match(r"(utc|jst)|(?:utc|gmt)?([+-])([01]?\d)(?::?([0-5]\d))?", text):
        return _parse_time_zone(found[1] or f"{found[2]}{found[3]:0>2}{found[4] or ''}")
    if "/" not in text:  # an abbreviation such as CST names several zones
        return None
    return next(
        (ZoneInfo(e) for e in available_timezones() if e.lower() == clean(text).lower()), None
    )


def _resolve_zone(name: str, zone: tzinfo, text: str) -> tzinfo:
    """Return the offset that ends a time. An abbreviation such as PST must be one of `zone`."""
    if not name.endswith("t") or name == "jst":
        return _parse_time_zone(name)
    for month in (1, 7):  # one of them has summer time
        moment = datetime(date.today().year, month, 1, tzinfo=zone)
        if moment.tzname() == name.upper():
            return timezone(moment.utcoffset() or timedelta())
    reason = "may name several zones" if zone is JST else f"the zone {zone} does not use"
    raise UnknownZoneError(f"{quote(text)} ends in {name.upper()}, which {reason}")


def _parse_time_zone(name: str) -> timezone:
    if name == "jst":
        return JST
    offset = "+00" if name in ("z", "utc") else name
    return timezone(time.fromisoformat(f"00:00{offset}").utcoffset() or timedelta())


def _parse_decimal(text: str, expected: str) -> Decimal:
    found = _match(_NUMBER, text)
    if found is None:
        raise _invalid_number(expected, text)
    return _decimal(found[0])


def _decimal(digits: str) -> Decimal:
    return Decimal(digits.replace(",", ""))


def _match(pattern: str, text: str) -> re.Match[str] | None:
    """Matches a pattern against a whole normalised, lower-case input value; None if overlong."""
    text = clean(text).lower()
    return _compile(pattern).fullmatch(text) if len(text) <= _LONGEST else None


@cache
def _compile(pattern: str) -> re.Pattern[str]:
    """Compile one of this module's patterns. The cache of `re` is slow when flags are given."""
    return re.compile(pattern, re.ASCII)


def _fold(name: str) -> str:
    return re.sub(r"[-_ ]", "", clean(name)).casefold()


def _invalid_number(expected: str, text: str) -> InputError:
    hint = next((hint for pattern, hint in _NUMBER_HINTS if _match(pattern, text)), "")
    has_marks = _match(r"\D*(\d{1,3}([. ]\d{3})+(,\d+)?|\d+,(\d\d?|\d{4,}))\D*", text)
    return (DecimalMarkError if has_marks else InputError)(f"{_invalid(expected, text)}{hint}")


def _invalid(expected: str, text: str) -> InputError:
    return InputError(f"expected {expected}, not {quote(text)}")
