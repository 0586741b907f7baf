"""Takes the seconds out of a time, so that a parser need only run once for each minute."""

import re
from typing import Final

_PARTS: Final = re.compile(
    r"([^:]{1,40}:\d\d:|\d{8}[ T]?\d{4}(?=\d\d\Z))([0-5]\d)(\.\d{1,6}|)([^\d.,].{0,9}|)"
)
_MICROSECONDS: Final = 1_000_000
_ZERO: Final = "00.000000"


def split_seconds(text: str) -> tuple[str, int]:
    """Return a time with zeros for its seconds, and those seconds in microseconds.

    `9:30:15.25 PM` gives `9:30:00.00 PM`. Any other text is returned as it is, with 0.
    """
    found = _PARTS.fullmatch(text)
    if found is None:
        return text, 0
    before, whole, fraction, after = found.groups()
    seconds = whole + fraction
    if not (seconds.isascii() and after.isascii()):
        return text, 0
    return f"{before}{_ZERO[: len(seconds)]}{after}", round(float(seconds) * _MICROSECONDS)


def add_microseconds(minute_s: float, microseconds: int) -> float:
    """Add to the Unix time of a minute, and round as `datetime.timestamp` does."""
    return (int(minute_s) * _MICROSECONDS + microseconds) / _MICROSECONDS
