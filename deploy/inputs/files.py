"""The one reader of users' files. It handles encodings and size limits, and names the file."""

import importlib.util
import math
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

lazy import charset_normalizer

from deploy.inputs import schema, toml_text
from deploy.inputs.problems import combine, split
from deploy.inputs.values import InputError

MAX_BYTES: Final = 1024 * 1024

ZIP_SIGNATURE: Final = b"PK\x03\x04"
OLE_SIGNATURE: Final = b"\xd0\xcf\x11\xe0"
"""The start of an .xls file, and of an .xlsx file with a password."""

_ENCODINGS: Final = ["utf_8", "utf_32", "utf_16", "cp932"]
"""A file is read in the first of these that it is valid in. UTF-16 and UTF-32 need their BOM."""
_NOT_TEXT: Final = re.compile("[\0\x80\uf8f0-\uf8f3]")
"""NUL, and what Python makes of the bytes that CP932 leaves undefined, instead of failing."""


def load[T](path: Path, kind: type[T]) -> T:
    """Read a TOML file into the msgspec struct `kind`. Raises `InputError`."""
    table = read_toml(path)
    with naming(path):
        return schema.convert(table, kind)


def read_toml(path: Path, max_bytes: int = MAX_BYTES) -> dict[str, Any]:
    """Read a TOML file. Raises `InputError`, with the line of a syntax error."""
    text = read_text(path, max_bytes)
    with naming(path):
        return toml_text.parse(text)


@contextmanager
def checking_toml(path: Path) -> Iterator[dict[str, Any]]:
    """Read a TOML file, and add its name and the key's line to an error in the block."""
    text = read_text(path)
    with naming(path):
        try:
            yield toml_text.parse(text)
        except InputError as problem:
            raise combine(_with_line(single, text) for single in split(problem)) from problem


def _with_line(problem: ValueError, text: str) -> ValueError:
    """Prefix an error about a key with the line of `text` that defines the key, if one does."""
    if isinstance(problem, schema.InvalidKeyError) and (
        line := toml_text.find_line(text, problem.key)
    ):
        return InputError(f"line {line}: {problem}")
    return InputError(str(problem))  # a new error, because the caller raises it from `problem`


def read_text(path: Path, max_bytes: int = MAX_BYTES) -> str:
    """Read a text file, with line ends as `\\n`. Raises `InputError`.

    A `.py` file is decoded as Python decodes it, and any other by `decode`.
    """
    with naming(path):
        try:
            with path.open("rb") as file:
                data = file.read(max_bytes + 1)
        except OSError as problem:
            raise InputError(f"cannot be read: {problem.strerror}") from problem
        if data.startswith((ZIP_SIGNATURE, OLE_SIGNATURE)):
            raise InputError("is an Excel workbook or a ZIP archive; expected a text file")
        if len(data) > max_bytes:
            raise InputError(f"is larger than the limit of {max_bytes:,} bytes")
        if path.suffix == ".py":
            return _decode_python(data)
        return re.sub(r"\r\n?", "\n", decode(data)[0])


def resolve(name: str, base: Path) -> Path:
    """Make a path absolute: expand `~`, and start a relative one at `base`. Raises `InputError`."""
    try:
        return Path(os.path.abspath(base.resolve() / Path(name).expanduser()))
    except RuntimeError as problem:
        raise InputError(f"cannot find the home folder in {name!r}") from problem


@contextmanager
def naming(where: Path | str) -> Iterator[None]:
    """Prefix each `ValueError` of the block with a file name or key, and raise `InputError`."""
    try:
        yield
    except ValueError as problem:
        raise combine(InputError(f"{where}: {single}") for single in split(problem)) from problem


def decode(data: bytes) -> tuple[str, str]:
    """Return a file's text and its encoding, such as `UTF-8`. Raises `InputError`."""
    # The library would rank the valid readings by how likely their text is, which misreads some
    # UTF-8 and refuses rare names. Without a threshold, it keeps them all.
    readings = charset_normalizer.from_bytes(
        data, cp_isolation=_ENCODINGS, threshold=math.inf, preemptive_behaviour=False
    )
    first = min(readings, key=lambda each: _ENCODINGS.index(each.encoding), default=None)
    if first is not None:
        text = str(first)
        if not (_NOT_TEXT.search(text) if first.encoding == "cp932" else "\0" in text):
            return text, first.encoding.upper().replace("_", "-")
    raise InputError(
        "is not text in UTF-8, UTF-16 with a BOM or CP932 (Shift_JIS); save it as UTF-8"
    )


def _decode_python(data: bytes) -> str:
    try:
        return importlib.util.decode_source(data)
    except (SyntaxError, UnicodeError, LookupError) as problem:
        raise InputError(
            f"is not in UTF-8, or not in the encoding that it declares ({problem}); "
            "save it as UTF-8 without a `coding` comment"
        ) from problem
