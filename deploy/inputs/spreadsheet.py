"""Protects the identifiers in a CSV file from the spreadsheet that opens it."""

import re
from typing import Final

_DATE_OR_BOOLEAN: Final = re.compile(
    r"(?i)(jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?"
    r"|oct(ober)?|(nov|dec)(ember)?)[-\d]+|true|false"
)
_NUMBER_OR_DATE: Final = re.compile(r"(?i)[(.¥$]?\d[-\d/.,:%)e+ 年月日時分]*([ap]m)?")


def looks_like_value(text: str) -> bool:
    """Whether a spreadsheet may turn a name, such as `7-11` or `007`, into a date or number."""
    return bool(_NUMBER_OR_DATE.fullmatch(text) or _DATE_OR_BOOLEAN.fullmatch(text))


def as_text(value: str) -> str:
    """Keep a spreadsheet from reading `-A1`, `01E005` or `DEC-01` as a formula, number or date."""
    is_safe = not value or (value[0].isalpha() and not _DATE_OR_BOOLEAN.fullmatch(value))
    return value if is_safe else f"'{value}"
