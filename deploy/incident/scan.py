"""Searches an incident archive, or one of its files, for secrets."""

import io
import json
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import IO, Final, NamedTuple

import msgspec

from deploy.incident.redaction import Redactor
from deploy.inputs.values import InputError

_MAX_PIECE_CHARACTERS: Final = 2**24


class Finding(msgspec.Struct, frozen=True):
    """Where a secret is, and of what kind. It never has the secret itself."""

    file: str
    line: int
    kind: str


class ScanResult(NamedTuple):
    """The number of files that a scan read, and the secrets in them."""

    files: int
    findings: list[Finding]


def scan_archive(path: Path, redactor: Redactor) -> ScanResult:
    """Searches every file of a tar archive. Raises `InputError` if it is unreadable or empty."""
    files, size, findings = 0, 0, []
    try:
        with tarfile.open(path) as tar:
            for member in tar:
                if member.isfile() and (content := tar.extractfile(member)):
                    files, size = files + 1, size + member.size
                    findings += scan_file(member.name, content, redactor)
    except (OSError, EOFError, tarfile.TarError, zlib.error) as problem:
        reason = problem.strerror if isinstance(problem, OSError) else None
        raise InputError(f"{path}: {reason or 'not a complete tar archive'}") from problem
    if not size:
        raise InputError(f"{path}: the archive has no data to scan")
    return ScanResult(files, findings)


def scan_file(name: str, content: IO[bytes], redactor: Redactor) -> list[Finding]:
    """Searches one file. JSON and HTML are decoded first, so that escaping hides nothing."""
    text = io.TextIOWrapper(content, "utf-8", "replace", newline="\n")
    pieces: Iterable[str] = iter(lambda: text.readline(_MAX_PIECE_CHARACTERS), "")
    if name.endswith(".json"):
        pieces = iter(lambda: text.read(_MAX_PIECE_CHARACTERS), "")
    if name.endswith(".html"):
        found = _HtmlScanner(redactor).scan(pieces)
    else:
        is_json = name.endswith((".json", ".ndjson"))
        found = [
            (number, kind)
            for number, piece in enumerate(pieces, 1)
            for kind in _find_in_piece(piece, redactor, is_json=is_json)
        ]
    return [Finding(name, line, kind) for line, kind in dict.fromkeys(found)]


def _find_in_piece(piece: str, redactor: Redactor, *, is_json: bool) -> Iterator[str]:
    """Scans one text line or JSON document for secrets, and yields the types found.

    Invalid JSON is searched as text.
    """
    if "\0" in piece:
        yield "binary data, which cannot be searched"
    try:
        document = json.loads(piece) if is_json else piece.removesuffix("\n")
    except ValueError, RecursionError:
        document = piece
    yield from redactor.find_in_document(document)


class _HtmlScanner(HTMLParser):
    """Searches the text, attribute values and comments of a page."""

    def __init__(self, redactor: Redactor) -> None:
        super().__init__()
        self._redactor = redactor
        self._found: list[tuple[int, str]] = []

    def scan(self, pieces: Iterable[str]) -> list[tuple[int, str]]:
        """Returns the line number and kind of each secret in a page's consecutive pieces."""
        for piece in pieces:
            self.feed(piece)
        self.close()
        return self._found

    def handle_data(self, data: str) -> None:
        """Searches text between tags."""
        self._found += [(self.getpos()[0], kind) for kind in self._redactor.find(data)]

    def handle_comment(self, data: str) -> None:
        """Searches a comment."""
        self.handle_data(data)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Searches the values of a tag's attributes."""
        for _, value in attrs:
            self.handle_data(value or "")
