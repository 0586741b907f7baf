"""Turns a worksheet's stored values into text, with everything that their formats add to them.

Digits are never rounded away. `units` decides what the additions mean in each column.
"""

import math
import operator
import re
from collections.abc import Callable
from datetime import date, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final

from deploy.inputs.tables.records import BrokenCell, FormattedCell

BUILT_IN: Final = {
    9: "0%",
    10: "0.00%",
    **dict.fromkeys([11, 48], "0.00E+00"),
    **dict.fromkeys([12, 13], "# ?/?"),
    **dict.fromkeys([*range(14, 18), *range(27, 32), *range(34, 37), *range(50, 59)], "yyyy-mm-dd"),
    **dict.fromkeys([18, 20, 32], "h:mm"),
    **dict.fromkeys([19, 21, 33, 45, 46, 47], "h:mm:ss"),
    22: "yyyy-mm-dd h:mm",
}
"""The formats that a workbook names only by id, with Japanese Excel's. The others add nothing."""
MAX_FORMAT_CHARS: Final = 1024

_EXACT_DIGITS: Final = 15
_DAY_MS: Final = 86_400_000
_LAST_DURATION_DAY: Final = 366
_LAST_DAY: Final = 2_957_003
_TOKEN: Final = re.compile(
    r'"[^"]*"?|[\\!_*].|\[[^]]*]|general|g/標準|am/pm|a/p|e[-+]|.', re.I | re.S
)
_CONDITION: Final = re.compile(r"\[(<=|>=|<>|<|>|=) *(-?\d+(?:\.\d+)?)]")
_COMPARISONS: Final[dict[str, Callable[[float, float], bool]]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "=": operator.eq,
    "<>": operator.ne,
}
_DATE_CODE: Final = re.compile(r"[ymdhsge]|\[(h+|m+|s+)]|\[\$-(f[48]00|x-sys\w+)]", re.I)
_DATE_PUNCTUATION: Final = re.compile(
    r"令和|平成|(?<![A-Za-z])[TRHhms](?![A-Za-z])|[-年月日時間分秒曜元台頃/.,:()（）：／~〜～\s]"
)
_OFFSET: Final = re.compile(r"(?:UTC|GMT)? ?([-+]\d\d:?\d\d)$")
_SIGNS: Final = re.compile(r"[-−－▲△()（）]")
_DASH: Final = re.compile(r"\W*[-−－―]\W*")
"""How accounting formats show zero."""
_SCALES: Final = {1: re.compile("千|k|thousands?", re.I), 2: re.compile("百万|millions?|m+", re.I)}
"""The words for a display in thousands and in millions, by the commas that scale it."""


class _Section:
    """One of a format's parts between semicolons.

    `_texts` has the literal text before each digit placeholder, and after the last one.
    """

    def __init__(self, tokens: list[str], *, is_negative: bool) -> None:
        self.condition: tuple[str, float] | None = None
        self.is_text = "@" in tokens
        self.is_date = any(map(_DATE_CODE.fullmatch, tokens))
        self._texts, self._zeros, self._commas = [""], 0, 0
        self._is_percent = "%" in tokens
        self._conversion = ""
        if any(each.lower() in ("e+", "e-") for each in tokens):
            self._conversion = "a number in scientific notation"
        elif "/" in tokens and "?" in tokens:
            self._conversion = "a fraction"
        codes = {each.lower()[:2].strip("[") for each in tokens}
        self._has_hours, self._has_seconds = "h" in codes or "[$-F400]" in tokens, "s" in codes
        self._read_tokens(tokens)
        if is_negative and not self.condition:
            self._remove_sign()
        self._literal = "".join(self._texts).strip()
        if scale := _SCALES.get(self._commas):  # the stored number is not scaled
            self._texts[-1] = scale.sub("", self._texts[-1], 1)
            self._literal = "".join(self._texts).strip()
        if self.is_date:
            offset = _OFFSET.search(self._literal)
            self._literal = offset[1] if offset else _DATE_PUNCTUATION.sub("", self._literal)
        self.is_plain = not (self.is_date or self._literal or self._conversion or self._zeros > 1)

    def show_text(self, text: str) -> str:
        """Format a text cell."""
        if not (self._literal and text):
            return text
        return FormattedCell.of(text.join(self._texts[:2]).strip(), text, self._literal)

    def show_number(self, stored: str, epoch: date) -> str:
        """Format a number, which is given as a plain decimal."""
        if self.is_plain or "E" in stored:
            return stored
        if self.is_date:
            return self._show_date(stored, epoch)
        if self._conversion:
            return FormattedCell.of(stored, stored, conversion=self._conversion)
        if stored == "0" and not self._zeros and _DASH.fullmatch(self._literal):
            return stored
        if len(self._texts) == 1:  # only words are shown
            return FormattedCell.of(self._literal, stored, self._literal)
        number = f"{Decimal(stored).scaleb(2):f}" if self._is_percent else stored
        whole, point, fraction = number.removeprefix("-").partition(".")
        digits, shown = whole.zfill(self._zeros), point + fraction + self._texts[-1]
        for text in reversed(self._texts[1:-1]):
            digits, shown = digits[:-1], text + digits[-1:] + shown
        sign = "-" if stored.startswith("-") else ""
        shown = f"{sign}{self._texts[0].lstrip()}{digits}{shown.rstrip()}"
        return FormattedCell.of(shown, stored, self._literal)

    def _show_date(self, stored: str, epoch: date) -> str:
        """Format a number of days as a date, a time or both, followed by any zone or other word."""
        days, ms = divmod(round(float(stored) * _DAY_MS), _DAY_MS)
        if not 0 <= days <= _LAST_DAY:
            return BrokenCell(f"the number {stored}, which its format cannot show as a date")
        if days <= _LAST_DURATION_DAY:  # a time of day, which may be past 24:00
            day, ms = "", ms + days * _DAY_MS
        else:
            day = _format_day(epoch, days)
        if day and not ms and not self._has_hours:
            shown = day
        else:
            minutes, ms = divmod(ms, 60_000)
            shown = f"{day} {minutes // 60:02}:{minutes % 60:02}".lstrip()
            if ms or self._has_seconds:
                shown += f":{ms / 1000:06.3f}" if ms % 1000 else f":{ms // 1000:02}"
        if self._literal:
            shown += f" {self._literal}"
        return FormattedCell.of(shown, stored, self._literal, FormattedCell.DATE)

    def _read_tokens(self, tokens: list[str]) -> None:
        """Collect the literal texts, the leading zeros, the scale and the condition."""
        in_fraction = False
        for token in tokens:
            if condition := _CONDITION.fullmatch(token):
                self.condition = condition[1], float(condition[2])
            elif token.startswith("[$"):  # a currency and a locale
                self._texts[-1] += token[2:-1].partition("-")[0]
            elif token[0] in '"\\!':
                self._texts[-1] += token.strip('"') if token[0] == '"' else token[1:]
            elif token[0] in "[_*" or (self.is_date and re.fullmatch(r"[a-zA-Z0/]+", token)):
                self._texts[-1] += "Z" if token == "Z" else ""  # colours, padding and date codes
            elif token.lower() in ("0", "#", "?", "@", "general", "g/標準"):
                self._commas = 0
                if not in_fraction or len(self._texts) == 1:
                    self._texts.append("")
                    self._zeros += not in_fraction and (token == "0" or self._zeros > 0)
            elif token == "." and not self.is_date:
                in_fraction = True
            elif token == "," and len(self._texts) > 1:
                self._commas += 1
            else:
                self._texts[-1] += token

    def _remove_sign(self) -> None:
        for at in (0, -1):
            self._texts[at] = _SIGNS.sub("", self._texts[at])


class NumberFormat:
    """A cell's format, such as `#,##0"円";[Red]▲#,##0"円"`. Any text is a valid `code`."""

    def __init__(self, code: str, epoch: date) -> None:
        self._epoch = epoch
        parts: list[list[str]] = [[]]
        for token in _TOKEN.findall(code or "General"):
            if token == ";":
                parts.append([])
            else:
                parts[-1].append(token)
        sections = [_Section(each, is_negative=at == 1) for at, each in enumerate(parts[:4])]
        self._text = next((each for each in sections if each.is_text), None)
        self._numbers = [each for each in sections[:3] if not each.is_text] or sections[:1]
        self._is_plain = all(each.is_plain for each in self._numbers)

    def show_text(self, text: str) -> str:
        """Format a text cell."""
        return self._text.show_text(text) if self._text else text

    def show_number(self, raw: str) -> str:
        """Format a number as the sheet's XML has it. Raises `ValueError` if it is none."""
        stored = _to_decimal(raw)
        if self._is_plain or isinstance(stored, BrokenCell):
            return stored
        section = self._numbers[0] if len(self._numbers) == 1 else self._choose(float(stored))
        return section.show_number(stored, self._epoch)

    def _choose(self, value: float) -> _Section:
        """Return the section that shows a number."""
        usual = [(">" if len(self._numbers) > 2 else ">=", 0.0), ("<", 0.0)]
        for section, default in zip(self._numbers[:-1], usual, strict=False):
            comparison, bound = section.condition or default
            if _COMPARISONS[comparison](value, bound):
                return section
        return self._numbers[-1]


def _to_decimal(raw: str) -> str:
    """Write a stored number with the digits that Excel keeps, and without an exponent."""
    if raw.isdigit() and raw.isascii() and len(raw) <= _EXACT_DIGITS and raw[0] != "0":
        return raw
    value = float(raw)
    if not abs(value) < 10**_EXACT_DIGITS:  # the id parsers refuse this spelling as rounded
        return f"{value:.5E}" if math.isfinite(value) else BrokenCell("the error #NUM!")
    text = f"{value + 0.0:.{_EXACT_DIGITS}g}"
    return f"{Decimal(text):f}" if "e" in text else text


@lru_cache(maxsize=1024)
def _format_day(epoch: date, days: int) -> str:
    return (epoch + timedelta(days=days)).isoformat()
