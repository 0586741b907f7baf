"""The one reader of users' files. It handles encodings and size limits, and names the file."""

import codecs
import io
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from deploy.inputs import schema, toml_text
from deploy.inputs.problems import combine, split
from deploy.inputs.values import InputError

MAX_BYTES: Final = 1024 * 1024

ZIP_SIGNATURE: Final = b"PK\x03\x04"
OLE_SIGNATURE: Final = b"\xd0\xcf\x11\xe0"
"""The start of an .xls file, and of an .xlsx file with a password."""

_CHUNK_BYTES: Final = 64 * 1024
_CODING: Final = re.compile(rb"(?:(?:#.*|\r)?\n)??[ \t]*#.*?coding[:=][ \t]*([-\w.]+)")
_BOMS: Final = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),  # UTF-16 LE's mark is a prefix of it
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
    ((codecs.BOM_UTF8,), "utf-8-sig"),
)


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
    if not isinstance(problem, schema.InvalidKeyError):
        return problem
    line = toml_text.find_line(text, problem.key)
    return InputError(f"line {line}: {problem}") if line else problem


def read_text(path: Path, max_bytes: int = MAX_BYTES) -> str:
    """Read a UTF-8, UTF-16 or CP932 file, with line ends as `\\n`. Raises `InputError`."""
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
        if path.suffix == ".py" and (declared := _CODING.match(data)):
            # An editor may have converted the file to UTF-8, and kept the declaration.
            for encoding in ("utf-8", declared[1].decode()):
                with suppress(UnicodeError, LookupError):
                    return re.sub(r"\r\n?", "\n", data.decode(encoding))
        return re.sub(r"\r\n?", "\n", data.decode(detect_encoding(io.BytesIO(data))))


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


def detect_encoding(file: BinaryIO) -> str:
    """Find the encoding in which a whole seekable file is text. Raises `InputError`."""
    for encoding in _candidate_encodings(file.read(_CHUNK_BYTES)):
        file.seek(0)
        # Python maps the bytes that CP932 leaves undefined to these instead of failing.
        invalid = re.compile("[\0\x80\uf8f0-\uf8f3]" if encoding == "cp932" else "\0")
        chunks = iter(lambda: file.read(_CHUNK_BYTES), b"")
        with suppress(UnicodeError):
            if not any(map(invalid.search, codecs.iterdecode(chunks, encoding))):
                return encoding
    raise InputError("is not text in UTF-8, UTF-16 or CP932 (Shift_JIS); save it as UTF-8")


def _candidate_encodings(data: bytes) -> tuple[str, ...]:
    """Returns the text encodings to try, based on a byte order mark or zero bytes in `data`."""
    for marks, encoding in _BOMS:
        if data.startswith(marks):
            return (encoding,)
    if data.count(0) * 8 > len(data):  # the high bytes of ASCII characters in UTF-16
        return ("utf-16-be" if data[::2].count(0) > data[1::2].count(0) else "utf-16-le",)
    return "utf-8", "cp932"
