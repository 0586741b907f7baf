"""Parses users' TOML with `tomllib`, and explains its errors."""

import re
import tomllib
import unicodedata
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

from deploy.inputs.values import InputError, quote

MAX_DEPTH: Final = 16
"""Limit for nested brackets and for the parts of a dotted key. `tomllib` recurses on the first and
takes quadratic time on the second."""

# Closing quotes are optional so that the scan is linear. `tomllib` reports the missing ones.
_TOKEN: Final = re.compile(
    r"""
      \# [^\n]*
    | "{3} (?: [^"\\] | \\[\s\S] | "(?!"") )*+ "{0,5}
    | '{3} (?: [^'] | '(?!'') )*+ '{0,5}
    | " (?: [^"\\\n] | \\. )*+ "?
    | ' [^'\n]* '?
    | (?P<syntax> [^#"']+ )
    """,
    re.VERBOSE,
)
_BACKSLASH_HINT: Final = "put text with backslashes in single quotes"
_HINTS: Final = (
    (r"= *\d{4}[-/.年]\d\d?[-/.月]", 'put a date in quotes: "2017-05-29" or "2017-05-29 03:00"'),
    (r"= *\d\d?:\d", 'put a time in quotes, such as "03:30"'),
    (r"= *\d[\d.]* *(?:ms|s|m|h)\b", 'put a duration in quotes, such as "30s"'),
    (r"= *\d+,\d", "write a number without commas, such as 1000 or 2.5"),
    (r"= *(?:True|False|TRUE|FALSE)\b", "write true and false in lower case"),
    (r'= *"[^"]*\\', _BACKSLASH_HINT),
    (r"^(?:```|~~~)", "delete the Markdown fences around the file"),
)


class DottedThousands(float):
    """A float written like `12.000`, which means twelve thousand in some countries."""


def parse(text: str) -> dict[str, Any]:
    """Parse a TOML document. Raises `InputError` with the offending line."""
    syntax = _syntax(text)
    _check_nesting_depth(syntax)
    _refuse_likely_mistakes(text, syntax)
    try:
        return tomllib.loads(text, parse_float=_parse_float)
    except tomllib.TOMLDecodeError as problem:
        raise InputError(f"is not TOML: {_explain_syntax_error(problem)}") from problem
    except ValueError as problem:  # Python's limit on the length of an integer
        raise InputError("is not TOML: a number has too many digits") from problem


def find_line(text: str, key: str) -> int | None:
    """Return the line of a valid document that defines a dotted key; None if none does.

    `tomllib` keeps no positions, so this searches for the shortest prefix that has the key.
    """
    ends = [*_statement_ends(text), len(text)]
    index = bisect_left(ends, True, key=lambda end: _has_key(tomllib.loads(text[:end]), key))
    if index == len(ends):
        return None
    start = ends[index - 1] if index else 0
    return text.count("\n", 0, start) + 1


def _statement_ends(text: str) -> Iterator[int]:
    """Yield the offset after each line break that is outside strings and brackets."""
    depth = 0
    for token in _TOKEN.finditer(text):
        for mark in re.finditer(r"[][{}\n]", token["syntax"] or ""):
            depth += (mark[0] in "[{") - (mark[0] in "]}")
            if mark[0] == "\n" and not depth:
                yield token.start() + mark.end()


def _has_key(table: dict[str, Any], key: str) -> bool:
    """Whether nested tables have a dotted key, whose parts may contain dots themselves."""
    return key in table or any(
        _has_key(inner, key.removeprefix(f"{name}."))
        for name, inner in table.items()
        if isinstance(inner, dict) and key.startswith(f"{name}.")
    )


def _parse_float(text: str) -> float:
    """Parses a TOML float, and marks one such as `1.000` that may mean a thousand."""
    return DottedThousands(text) if re.fullmatch(r"[+-]?[1-9]\d{0,2}\.000", text) else float(text)


def _syntax(text: str) -> str:
    """Remove strings and comments from TOML text, but keep their line breaks."""
    return _TOKEN.sub(lambda token: token["syntax"] or "\n" * token[0].count("\n"), text)


def _check_nesting_depth(syntax: str) -> None:
    line, brackets, dots = 1, 0, 0
    for mark in re.findall(r"[][{}.,=\n]", syntax):
        line += mark == "\n"
        brackets += (mark in "[{") - (mark in "]}")
        dots = dots + 1 if mark == "." else 0
        if brackets > MAX_DEPTH or dots >= MAX_DEPTH:
            raise InputError(f"line {line}: nested deeper than the limit of {MAX_DEPTH} levels")


def _refuse_likely_mistakes(text: str, syntax: str) -> None:
    r"""Refuse two forms that TOML 1.1 would silently read as something else.

    `2030-01-10 01:00-04:00` would have a UTC offset, and `"CORP\edi"` a control character.
    """
    if found := re.search(r"\d{4}-\d\d-\d\d \d\d:\d\d-\d\d:\d\d", syntax):
        line = syntax.count("\n", 0, found.start()) + 1
        raise InputError(
            f"line {line}: {quote(found[0])} is a range of times, or a time with a UTC offset; "
            "write one time, and any offset after its seconds"
        )
    for token in _TOKEN.finditer(text):
        if not token[0].startswith('"'):
            continue
        for escape in re.finditer(r"\\.", token[0]):
            if escape[0] in (r"\e", r"\x"):
                line = text.count("\n", 0, token.start() + escape.start()) + 1
                raise InputError(f"line {line}: {escape[0]} is not allowed; {_BACKSLASH_HINT}")


def _explain_syntax_error(problem: tomllib.TOMLDecodeError) -> str:
    text = problem.doc
    is_at_end = problem.pos >= len(text)
    before = text.rstrip() if is_at_end else text[: problem.pos]
    number = before.count("\n") + 1
    line = text.split("\n")[number - 1].strip()
    # Between the lines of an inline table, the fault is a missing comma or brace further up.
    is_between_lines = is_at_end or not before.rpartition("\n")[2].strip()
    table_line = _find_open_table(before) if is_between_lines else None
    # The whole document decides what is inside a string, because one can span lines.
    odd = re.search(r"[^\t -~]", _syntax(text).split("\n")[number - 1])
    if not odd and line.count('"') % 2:  # a curly quote has left the string open
        odd = re.search("[“”]", line)
    hint = (
        _name_character(odd[0]) if odd else _syntax_error_hint(problem.msg, line[:200], table_line)
    )
    return f"line {number}: {problem.msg[:200]} in {quote(line)}; {hint}"


def _name_character(character: str) -> str:
    """Explain a character that may look like ASCII, or be invisible."""
    name = f"U+{ord(character):04X} {unicodedata.name(character, '')}".strip()
    return f"{name} is allowed only between straight quotes: retype it in ASCII, or quote the text"


def _find_open_table(text: str) -> int | None:
    """Return the line of the innermost bracket that is open at the end, if that is a brace."""
    line = 1
    opened: list[int | None] = []
    for mark in re.findall(r"[][{}\n]", _syntax(text)):
        if mark == "\n":
            line += 1
        elif mark in "[{":
            opened.append(line if mark == "{" else None)
        elif opened:
            opened.pop()
    return opened[-1] if opened else None


def _syntax_error_hint(reason: str, line: str, table_line: int | None) -> str:
    if reason.startswith(("Cannot", "Duplicate")):
        return "define each key and table only once"
    if table_line is None:
        for pattern, hint in _HINTS:
            if re.search(pattern, line):
                return hint
    if table_line or "inline table" in reason:
        table = f"the inline table of line {table_line}" if table_line else "an inline table"
        return f"separate the keys of {table} with commas, and end it with }}"
    return 'expected a line such as key = "text", key = [1, 2] or [table]'
