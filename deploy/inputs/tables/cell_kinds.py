"""Tells whether a row looks like a table's data, without parsing it."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from deploy.inputs.values import clean

_MAX_CHARS: Final = 80
_KINDS: Final = re.compile(
    r"(?P<date_and_time>\w{1,4}[-/.年]\d\d?[-/.月]\d.*\d[:時]\d.*)"
    r"|(?P<time>\D{0,3}\d\d?[:時](?:\d.*)?)"
    r"|(?P<date>\w{1,4}[-/.年]\d\d?[-/.月]\d{1,4}\D{0,5})"
    r"|(?P<value>[-(▲△¥￥\\$ ]*\d[\d,.]*\D{0,4}|(?=.*\d)[!-~]+)"
)
_DISTINCT_KINDS: Final = 3
_DISTINCT_CELLS: Final = 4


def kind_of(cell: str) -> str:
    """Classify a cell as a date, a time, both, a `value` such as a number or code, or `text`.

    Returns "" for an empty cell.
    """
    found = _KINDS.fullmatch(clean(cell[:_MAX_CHARS]))
    return (found and found.lastgroup) or ("text" if cell else "")


def is_all_text(cells: Iterable[str]) -> bool:
    """Whether a row has no number, code, date or time, like a row of headings."""
    return all(kind_of(each) == "text" for each in cells if each)


class RowPattern:
    """The kinds of cell in some of a table's rows. `keys` has the positions that each must fill."""

    def __init__(self, rows: Iterable[Sequence[str]], keys: Collection[int]) -> None:
        self._keys = keys
        patterns = {tuple(map(kind_of, each)) for each in rows}
        self._patterns = [e for e in patterns if all(at < len(e) and e[at] for at in keys)]

    def matches(self, cells: Sequence[str]) -> bool:
        """Whether a row is like one of the table's, even if its cells are shifted or reordered."""
        kinds = list(map(kind_of, cells))
        return any(kinds) and any(
            self._is_aligned(each, kinds) or _is_reordered(each, kinds) for each in self._patterns
        )

    def _is_aligned(self, pattern: Sequence[str], kinds: Sequence[str]) -> bool:
        """Whether the keys and most other cells agree, in place or from each row's first value."""
        filled = [at for at, each in enumerate(pattern) if each]
        for shift in {0, next(at for at, each in enumerate(kinds) if each) - filled[0]}:
            same = {
                at
                for at in filled
                if 0 <= at + shift < len(kinds) and kinds[at + shift] == pattern[at]
            }
            if same.issuperset(self._keys) and 3 * len(same) >= 2 * len(filled):
                return True
        return False


def _is_reordered(pattern: Sequence[str], kinds: Sequence[str]) -> bool:
    """Whether a row has every kind of cell in a pattern that is too varied to match by chance."""
    wanted = Counter(filter(None, pattern))
    is_varied = len(wanted) >= _DISTINCT_KINDS and wanted.total() >= _DISTINCT_CELLS
    return is_varied and wanted <= Counter(kinds)
