"""Protects the identifiers in a CSV file from a spreadsheet, and notices those it has changed."""

import re
from typing import Final

_DATE_OR_BOOLEAN: Final = re.compile(
    r"(?i)(jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?"
    r"|oct(ober)?|(nov|dec)(ember)?)[-\d]+|true|false"
)
_MONTH: Final = "(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_CHANGED: Final = re.compile(
    rf"\d([.,]\d+)?E[+-]\d{{2,3}}|\d\d?-{_MONTH}|{_MONTH}-\d\d|\d\d?月\d\d?日"
)
_NUMBER_OR_DATE: Final = re.compile(r"(?i)[(.¥$]?\d[-\d/.,:%)e+ 年月日時分]*([ap]m)?")


def looks_like_value(text: str) -> bool:
    """Whether a spreadsheet may turn a name, such as `7-11` or `007`, into a date or number."""
    return bool(_NUMBER_OR_DATE.fullmatch(text) or _DATE_OR_BOOLEAN.fullmatch(text))


def looks_changed(text: str) -> bool:
    """Whether an id is written as a spreadsheet saves ids such as `1234567890123` and `3-12`."""
    return bool(_CHANGED.fullmatch(text))


def as_text(value: str) -> str:
    """Keep a spreadsheet from reading `-A1`, `01E005` or `DEC-01` as a formula, number or date."""
    is_safe = not value or (value[0].isalpha() and not _DATE_OR_BOOLEAN.fullmatch(value))
    return value if is_safe else f"'{value}"
