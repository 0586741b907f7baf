"""Decides which of the records below a header are not data, and why."""

import re
from collections.abc import Callable, Collection, Sequence
from typing import Final

from deploy.inputs.tables import totals
from deploy.inputs.tables.header import Column, Header, fold
from deploy.inputs.tables.mapping import normalise
from deploy.inputs.tables.records import REPEATED_HEADER, BrokenCell, MergedCell, Record
from deploy.inputs.tables.summary import IGNORED_BY_RULE

TOTAL: Final = "total"
"""The reason for skipping a total row."""
TRAILER: Final = "trailer"
"""The reason for skipping a record without a label that closes the file, such as `8,6,18300`."""
COMMENT: Final = "comment"

_COMMENT: Final = re.compile(r"[#＃※]|```|以\s*上$|[(（]?\s*単位\s*[:：]")
_COUNT: Final = re.compile(r"([\d,]+ ?(件|rows?))?")
_CHECKOUT: Final = "会計"
"""A register's word for a sale, which ends like the label of a total."""
_RECORD_TYPE: Final = re.compile(
    r"(レコード|ﾚｺｰﾄﾞ|データ|行)(区分|種別|タイプ)|(record|rec|row)type"
)
_TRAILER_WORDS: Final = re.compile(
    r"t|trl|trlr|trailer|footer|end|eof|(トレーラー?|エンド)(レコード)?"
)
_TRAILER_CODES: Final = re.compile(r"[89]\d?|0[89]|999|[efz]|tr|ft")
"""These close a file only in a column of record types. 8 and 9 are the Zengin format's."""


class RowKinds:
    """Classifies the records of one pass over a table, in order.

    `positions` has the columns that are read. `is_final_sum` tells whether a record is the last
    one, and holds only numbers, among them the sum of the rows above.
    """

    def __init__(
        self,
        header: Header,
        positions: Sequence[tuple[Column, int]],
        ignored_lines: Collection[int],
        units_line: int,
        is_final_sum: Callable[[Record], bool],
    ) -> None:
        self._positions, self._is_final_sum = positions, is_final_sum
        self._known_lines = {
            units_line: "units",
            **dict.fromkeys(ignored_lines, IGNORED_BY_RULE),
        }
        self._headings = header.record.cells
        self._header_rows = [_without_merged(each.cells) for each in header.rows]
        self._keys = [at for column, at in positions if column.required or column.expected]
        self._least = max((at + 1 for column, at in positions if column.required), default=0)
        self._has_numbers = any(column.numeric for column, _ in positions)
        unread = set(range(len(self._headings))) - {at for _, at in positions}
        named = (at for at in sorted(unread) if _RECORD_TYPE.fullmatch(fold(self._headings[at])))
        self._type_at = next(named, None)
        self._first_type = ""
        """The first row's record type. If that is `T`, it stands for a transaction."""
        self._previous: str | None = None
        """The first cell of the latest data row."""
        self._is_constant = 0 in unread
        """Whether the first column is not read, and has had one value in all data rows."""

    def find_reason_to_skip(self, record: Record, labels: Sequence[int]) -> str:
        """Return why a record is not a data row, such as "comment"; empty if it is one."""
        cells = record.cells
        filled = [each for each in cells if each and not isinstance(each, MergedCell)]
        if not filled:
            return "empty"
        if reason := self._known_lines.get(record.line) or record.skipped:
            return reason
        if self._repeats_header(cells):
            return REPEATED_HEADER
        if len(filled) == 1 and not isinstance(filled[0], BrokenCell) and _COMMENT.match(filled[0]):
            return COMMENT
        if labels and self._cannot_be_data(cells, labels):
            return TOTAL
        if reason := self._classify_unlabelled(record):
            return reason
        self._is_constant = self._is_constant and self._previous in (None, cells[0])
        self._previous = cells[0]
        return ""

    def _is_trailer(self, record_type: str) -> bool:
        code = normalise(record_type)
        return code != self._first_type and bool(_TRAILER_WORDS.fullmatch(code))

    def _repeats_header(self, cells: list[str]) -> bool:
        """Whether a row has the heading of each column that is read, or is a row of the header."""
        for _, at in self._positions:
            if at >= len(cells) or cells[at] != self._headings[at]:
                return len(self._header_rows) > 1 and _without_merged(cells) in self._header_rows
        return True

    def _cannot_be_data(self, cells: list[str], labels: Sequence[int]) -> bool:
        """Whether a labelled row has its label as a value, or lacks what a data row must have."""
        lacking = []
        for column, at in self._positions:
            text = cells[at] if at < len(cells) else ""
            is_label = at in labels and not (column.free_text or text.endswith(_CHECKOUT))
            if is_label or (column.expected and not text):
                return True
            if column.numeric and at >= len(cells):
                return True
            if column.required and not (column.numeric or column.free_text):
                lacking.append(bool(_COUNT.fullmatch(text)))
        if not any(totals.is_sum(cells[at]) for at in labels):
            return False
        if not self._has_numbers:  # as in `合計,3件`; the reader judges a label by itself
            return len(cells) < self._least and any(_COUNT.fullmatch(e) for e in cells[1:] if e)
        is_certain = any(totals.is_certain(cells[at]) for at in labels)
        return any(lacking) and (is_certain or all(lacking))

    def _classify_unlabelled(self, record: Record) -> str:
        """Return `TRAILER` or `TOTAL` for a closing record without a label, and otherwise ""."""
        cells = record.cells
        if self._type_at is not None and self._type_at < len(cells):
            self._first_type = self._first_type or normalise(cells[self._type_at])
            if self._is_trailer(cells[self._type_at]):
                return TRAILER
        for at in self._keys:
            if at >= len(cells) or not cells[at]:
                break
        else:
            return ""
        # A row that was cut short starts like the one before it, and must be refused.
        if not (self._previous or "").startswith(cells[0]):
            code = normalise(cells[0])
            is_type = self._type_at == 0 or (self._is_constant and self._previous is not None)
            is_word = _TRAILER_WORDS.fullmatch(code) and (self._has_numbers or len(code) > 1)
            if is_word or (is_type and _TRAILER_CODES.fullmatch(code)):
                return TRAILER
        return TOTAL if self._has_numbers and self._is_final_sum(record) else ""


def _without_merged(cells: Sequence[str]) -> list[tuple[int, str]]:
    return [
        (at, each) for at, each in enumerate(cells) if each and not isinstance(each, MergedCell)
    ]
