"""Lists the RRNs that a spreadsheet's number may stand for: the inverse of `read_as_number`."""

import math
import sys
from collections.abc import Iterator
from typing import Final

_DIGITS: Final = 12
_ROUNDING: Final = 1e-14
"""More than the relative error of a float."""


def list_rrn_ranges(low: float, high: float) -> Iterator[tuple[str, str]]:
    """Yield ranges that include every RRN which reads as a number from `low` to `high`."""
    least = math.ceil(min(max(low, 0) * (1 - _ROUNDING), sys.float_info.max))
    most = math.floor(min(high * (1 + _ROUNDING), sys.float_info.max))
    yield from _pad_range(least, most, "")
    for exponent in range(max(len(str(least)) - _DIGITS, 0), len(str(most))):
        first, last = -(-least // 10**exponent), most // 10**exponent
        for width in range(len(str(exponent)), _DIGITS - 1):
            yield from _pad_range(first, last, f"E{exponent:0{width}d}")
    if least == 0:
        for zeros in range(1, _DIGITS - 1):
            start = "0" * zeros + "E"
            yield start.ljust(_DIGITS, "0"), start.ljust(_DIGITS, "9")


def _pad_range(first: int, last: int, suffix: str) -> Iterator[tuple[str, str]]:
    """Yield the range of the RRNs that are one of these numbers and a suffix, if there are any."""
    width = _DIGITS - len(suffix)
    last = min(last, 10**width - 1)
    if first <= last:
        yield f"{first:0{width}d}{suffix}", f"{last:0{width}d}{suffix}"
