"""Accounts for what a heading, title or note says about the values in a column.

A unit that the column knows is applied. Any other is refused, with the rule that settles it.
"""

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from deploy.inputs.tables.header import ZONE_NAME, Column, advise_on_unit, fold, unit_in_heading
from deploy.inputs.tables.mapping import TableMapping, format_rule
from deploy.inputs.tables.records import Record
from deploy.inputs.tables.vocabulary import JAPAN_TIME, YEN_PER_UNIT, YEN_WORDS
from deploy.inputs.values import InputError, clean, quote

_MAX_NOTE_CHARS: Final = 2000
_DECLARED: Final = re.compile(
    r"(?:(?:単位|通貨) *[:=は]|(?:(?:\b|金額|表示)単位|通貨)[ \t]|(?:\bunits?|\bcurrency) *[:=\t])"
    r"[ :\t]*([^\t)\]】。]+)"
)
_GROUPING: Final = re.compile(r"(?:集計|出力|管理|締め?)単位|(?:business|org\w*) units?")
"""These say what a row covers, which matters only to a rate without a unit."""
_DECLARED_ZONE: Final = re.compile(r"(?:time ?zone|タイムゾーン) *[:=は\t][ :\t]*([^\t)\]】。]+)")
_LIST_SEPARATOR: Final = re.compile(r"[、,・;]|[^ :、,]+:")
_NO_NUMBER_BEFORE: Final = r"(?<![\d千百万億])(?<!\d )"
_ZONE: Final = re.compile(
    rf"{_NO_NUMBER_BEFORE}(?<![a-z])((?:utc|gmt)(?: ?[-+][\d:]+)?|[pe][sd]t|ces?t)(?![a-z]|\. ?\d)"
    "|(協定世界時)"
)
_MONEY: Final = re.compile(
    rf"{_NO_NUMBER_BEFORE}([千百万億]+円|1[0,]+円(?=単位)|(?<![ァ-ー])(?:ドル|ユーロ|ウォン)|人民元"
    r"|(?<=[(\[【])(?:銭|[$€£]|'?000s?)(?=[)\]】])|(?<=\bin )[$€£]|(?<![a-z])"
    r"(?:usd|eur|gbp|cny|krw|aud|cad|chf|hkd|sgd|twd|thb|kjpy|dollars|euros|cents|[x×] ?1,?000"
    r"|(?:thousand|million)(?:s|(?! (?!yen|jpy|of)[a-z])))"
    r"(?![a-z]))(?! ?\d|以上|以下|未満|超|[ァ-ヶ])"
)
_PERIODS: Final = {
    "min": r"/ ?(?:分|min)|per min|毎分|分(?:間?(?:あたり|当た?り)|間の?\w{0,6}数)|\b[rt]pm\b",
    "h": r"/ ?(?:時|h(?:ou)?r?\b)|per hour|毎時|時間(?:あたり|当た?り)",
    "day": r"/ ?day|件/日|per day|日(?:あたり|当た?り)",
}
_PERIOD: Final = re.compile("|".join(f"(?P<{name}>{e})" for name, e in _PERIODS.items()))
_SPAN: Final = re.compile(r"\d*分間(?!隔)")
"""A length of time, in which a rate may have been counted or only averaged."""
_COUNTED: Final = re.compile(r"件|数|req|transactions|\b[rt]pm\b")
_COUNTS: Final = frozenset({"件", "回", "件数", "req", "requests", "tx", "transactions"})
_NEUTRAL: Final = (
    _COUNTS | {"個", "点", "人", "台", "%", "税込み", "税抜", "税抜き", "japanese"} | YEN_WORDS
)
"""The units in a title that belong to other columns, or that change nothing."""
_NAMES_A_RATE: Final = re.compile(r"/|per|[tr]ps|秒")
_PER_SECOND: Final = re.compile(r"(?<![a-z])[tr]ps(?![a-z])|(/ ?|per )s(ec(ond)?)?\b|/ ?秒|毎秒")
_TIME_PARTS: Final = {"time": ("date", "time"), "processed_at": ("processed_at", "processed_time")}
_OWN_ZONE: Final = re.compile(r"(?i)(z|utc|jst|\+[\d:]+|(:\d\d:|t\d\d:)[\d.]+ ?-[\d:]+)$")
_WORD_BREAK: Final = re.compile(r"_|-(?!\d)|(?<=[a-z])(?=[A-Z])")


class StatedUnits:
    """The units of one table's columns. `units` is the table's own, and is updated in place."""

    def __init__(
        self,
        columns: Sequence[Column],
        headings: Mapping[str, str],
        units: dict[str, str],
        mapping: TableMapping,
    ) -> None:
        self._columns, self._units, self._mapping = columns, units, mapping
        self._headings = headings
        self._number = next((each for each in columns if each.numeric), None)
        heading = headings[self._number.name] if self._number else ""
        self._is_settled = bool(_NAMES_A_RATE.search(fold(heading)))

    def read_headings(self) -> None:
        """Apply the units that headings name without brackets. Raises `InputError`."""
        for column in self._columns:
            heading = self._headings[column.name]
            text = _separate_words(heading)
            units = [suffix for suffix in text.split()[1:][-1:] if suffix in column.units]
            if column.numeric:
                units = list(_find_units_in_heading(text, column))
            unit = next((each for each in units if each not in _NEUTRAL), "")
            if unit and not self._units[column.name]:
                if unit not in column.units:
                    advice = advise_on_unit(column, unit)
                    raise InputError(f"{quote(heading)} names the unit {quote(unit)}; {advice}")
                self._units[column.name] = unit

    def read_zones(self, scan: Callable[[str], Iterable[str]]) -> None:
        """Apply UTC to a date and its time if either heading names it. `scan` yields a column.

        Raises `InputError` for another zone or for two, unless each time has its own.
        """
        for name, parts in _TIME_PARTS.items():
            zones = {e: _zone_in_heading(self._headings[e]) for e in parts if e in self._headings}
            unit = self._units.get(name, "")
            is_elapsed = unit and not re.fullmatch(f"{ZONE_NAME}|{JAPAN_TIME}|.*:.*", unit)
            if name in self._mapping.units or is_elapsed or set(zones.values()) <= {"", "jst"}:
                continue
            named = [part for part, zone in zones.items() if zone]
            times = (clean(cell) for cell in scan(list(zones)[-1]) if cell)
            if set(zones.values()) <= {"", "utc"}:
                self._units.update(dict.fromkeys([name, *named], "utc"))
            elif not all(map(_OWN_ZONE.search, times)):
                rules = [] if name in zones else [format_rule(f"column.{name}", "HEADING")]
                rules.append(format_rule(f"unit.{name}", "ZONE"))
                where = " and ".join(quote(self._headings[part]) for part in named)
                raise InputError(f"the time zone in {where} needs a rule: {' '.join(rules)}")

    def read_note(self, record: Record) -> list[str]:
        """Apply or check the units in a title or comment, and describe each change.

        Raises `InputError` if a unit is unknown, or contradicts another.
        """
        if self._number is None or record.line in self._mapping.ignored_lines:
            return []
        text = "\t".join(filter(None, record.cells))[:_MAX_NOTE_CHARS]
        text = unicodedata.normalize("NFKC", text).casefold()
        changes = [self._apply_zone(record, each) for each in _find_zones(text)]
        if self._number.name not in self._mapping.units:
            for unit in _find_units(text, self._number, is_open=self._is_open(self._number)):
                changes.append(self._apply_unit(record, self._number, unit))
        return [each for each in changes if each]

    def settle(self) -> None:
        """Fix the units once the titles have been read, so that no later note can change one."""
        self._is_settled = True

    def _agrees(self, column: Column, unit: str) -> bool:
        """Whether a unit means the same as the one in which a numeric column is read."""
        if unit in ("", "税込") or (unit in _COUNTS and _is_rate(column)):
            return True
        if column.name in self._mapping.units and not _is_rate(column):
            given = fold(self._mapping.units[column.name])
            return unit == given or YEN_PER_UNIT.get(unit, 0) == YEN_PER_UNIT.get(given)
        current = self._units[column.name]
        return unit in column.units and _scale(column, unit) == _scale(column, current)

    def _is_open(self, column: Column) -> bool:
        """Whether nothing has yet fixed the unit of the numeric column."""
        return not (self._is_settled or self._units[column.name])

    def _apply_unit(self, record: Record, column: Column, unit: str) -> str:
        if unit in column.units and self._is_open(column):
            self._units[column.name] = unit
            return f"{column.name} is read in {quote(unit)}" if _scale(column, unit) != 1 else ""
        if unit in _NEUTRAL or unit in self._units.values() or self._agrees(column, unit):
            return ""
        raise InputError(
            f"line {record.line}: states the unit {quote(unit)}, which may apply to {column.name}; "
            f"{advise_on_unit(column, unit)}, or disregard the line with "
            f"{format_rule('ignore.line', record.line)}"
        )

    def _apply_zone(self, record: Record, zone: str) -> str:
        column = next(
            (e for e in self._columns if "utc" in e.units and e.name in self._units), None
        )
        if column is None or column.name in self._mapping.units or self._units[column.name] == zone:
            return ""
        if zone == "utc" and record.skipped and not self._units[column.name]:
            self._units[column.name] = zone
            return f"{column.name} is read in UTC, unless it has an offset"
        rule = format_rule(f"unit.{column.name}", zone if zone == "utc" else "ZONE")
        raise InputError(
            f"line {record.line}: states the time zone {quote(zone)}; apply it with {rule}, or "
            f"disregard the line with {format_rule('ignore.line', record.line)}"
        )


def _separate_words(heading: str) -> str:
    """Return a heading such as `createdUTC` or `created_utc` as words in lower case."""
    return _WORD_BREAK.sub(" ", unicodedata.normalize("NFKC", heading)).casefold()


def _zone_in_heading(heading: str) -> str:
    """Return `utc`, `jst` or another zone that a heading names; empty if it names none."""
    text, note = _separate_words(heading), unit_in_heading(heading)
    if re.search(rf"[ (\[【]({JAPAN_TIME})\W*$", text):
        return "jst"
    other = note if re.fullmatch(ZONE_NAME, note) else ""
    return next(_find_zones(text), "utc" if note == "z" else other)


def _find_zones(text: str) -> Iterator[str]:
    """Yield the time zones other than Japan's that a note names, except after a time."""
    named = _DECLARED_ZONE.findall(text) or [each[0] for each in _ZONE.finditer(text)]
    for zone in map(str.strip, named):
        if not re.fullmatch(JAPAN_TIME, zone):
            yield "utc" if zone in ("gmt", "協定世界時", "etc/utc") else zone


def _find_units(text: str, column: Column, *, is_open: bool) -> Iterator[str]:
    """Yield the units that a note declares, or else those that it mentions without a number.

    Unless the column's unit `is_open`, a period in which nothing is counted only says what a row
    covers, as in `peak per hour`.
    """
    if not (is_open and _is_rate(column)):
        text = _GROUPING.sub("", text)
    declared = [e for found in _DECLARED.findall(text) for e in _LIST_SEPARATOR.split(found)]
    for each in declared:
        words = [each] if fold(each) in column.units else re.split(r"[ (]|(?<=円)/", each)
        yield from filter(None, (fold(word).removesuffix("です") for word in words))
    if not _is_rate(column):
        yield from _MONEY.findall(text)
    elif not declared:
        if is_open and not _PERIOD.search(text):
            yield from _SPAN.findall(text)
        for found in _PERIOD.finditer(text):
            if not (is_open or _COUNTED.search(text)):
                break
            # In `5分間の件数`, the rate is counted in several periods.
            count = re.search(r"\d*$", text[: found.start()]) if found[0][0] in "分時日" else None
            yield f"件/{count[0] if count and count[0] != '1' else ''}{found.lastgroup}"
    if _is_rate(column) and re.search("[千万]件", text):
        yield "千件" if "千件" in text else "万件"


def _find_units_in_heading(text: str, column: Column) -> Iterator[str]:
    """Yield the units that a numeric column's heading names, the most exact first."""
    if _is_rate(column) and _PER_SECOND.search(text):
        return  # in `peak TPS per hour`, the hour is only what a row covers
    words = text.split()
    if _is_rate(column):  # as in `count per 5 min`
        endings = ("".join(words[start:]) for start in range(len(words)))
        yield from (each for each in endings if _scale(column, each) != 1)
    yield from _find_units(text, column, is_open=True)


def _is_rate(column: Column) -> bool:
    """Whether a numeric column converts its units, as opposed to knowing several names for one."""
    return isinstance(column.units, Mapping)


def _scale(column: Column, unit: str) -> object:
    """Return what a unit means in a column. It is 1 for the unit of a bare number."""
    return column.units.get(unit, 1) if isinstance(column.units, Mapping) else 1
