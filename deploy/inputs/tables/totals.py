"""Recognises the labels of total rows. A label alone does not make a row a total."""

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

_WORD: Final = re.compile("計|total|sum|平均|最大|件数|average|avg|max|count")
_CERTAIN: Final = re.compile(
    r".*(合 *計|小 *計|総 *計|中計|累計)(金?額)?|(.* |.*(\d時|時台|端末|店舗?))?計"
    r"|(.* )?(sub|grand)[- ]?totals?"
)
_POSSIBLE: Final = re.compile(
    r".*(?<!時)計|(.* )?totals?( .*)?|sum|平均値?|最大値?|(合計|総)?件数"
    r"|average|avg|max(imum)?|count"
)
_DECORATION: Final = re.compile(r"^[\W_]+|[\W_]+$")
_COUNT: Final = re.compile(r"[(: ] *[\d,]+ *(件|rows?)?\)?$")
_MAX_CHARS: Final = 60


def find_labels(cells: Sequence[str]) -> list[int]:
    """Finds the cells in a spreadsheet row that may label a total, such as `Total` or `小計`."""
    if not _has_word("\n".join(cells)):
        return []
    return [
        at
        for at, e in enumerate(cells)
        if _has_word(e) and (is_certain(e) or _POSSIBLE.fullmatch(_normalise_label(e)))
    ]


def is_certain(label: str) -> bool:
    """Whether a spreadsheet cell's label certainly marks a total row, and cannot be a name.

    `Total` and `山田会計` are plausible names, so they are not certain.
    """
    return bool(_CERTAIN.fullmatch(_normalise_label(label)))


def is_sum(label: str) -> bool:
    """Whether a spreadsheet label commonly marks a total row, even if it could be a name."""
    return is_certain(label) or bool(re.fullmatch(r"(.* )?totals?|sum", _normalise_label(label)))


def _has_word(text: str) -> bool:
    """Whether a text has one of the words of which every label has one. This is a quick test."""
    return bool(_WORD.search(unicodedata.normalize("NFKC", text).casefold()))


def _normalise_label(cell: str) -> str:
    if len(cell) > _MAX_CHARS:
        return ""
    return _DECORATION.sub("", _COUNT.sub("", unicodedata.normalize("NFKC", cell).casefold()))
