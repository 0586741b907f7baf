"""Streams the XML parts of an .xlsx file, within limits on size and memory (docs/input.md)."""

import codecs
import posixpath
import re
import zipfile
import zlib
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import Element, ParseError, TreeBuilder, XMLParser
from xml.parsers import expat

from deploy.inputs.values import InputError, quote

_MIB: Final = 1024 * 1024
MAX_SHEET_BYTES: Final = 1024 * _MIB
"""The limit for all sheets together, when decompressed."""
MAX_TEXT_BYTES: Final = 256 * _MIB
MAX_TEXTS: Final = 8_000_000
MAX_OTHER_BYTES: Final = 16 * _MIB
MAX_ELEMENT_BYTES: Final = 4 * _MIB
MAX_PARTS: Final = 20_000
USE_CSV: Final = "save the sheet as CSV, which has no size limit"

_CHUNK_BYTES: Final = 32 * 1024
_ESCAPE: Final = re.compile(r"_x((?![dD][89a-fA-F])[0-9a-fA-F]{4})_")
_DAMAGE: Final = (
    *(zipfile.BadZipFile, zlib.error, EOFError, ParseError, expat.ExpatError),
    *(LookupError, ValueError, OverflowError, RuntimeError),
)
"""What a corrupt archive, malformed XML or a malformed attribute raises."""


class Archive:
    """An open workbook. `zipfile` never returns more than the size that a part declares."""

    def __init__(self, file: zipfile.ZipFile) -> None:
        self._file = file
        if len(file.infolist()) > MAX_PARTS:
            raise InputError(f"has more than {MAX_PARTS:,} parts; {USE_CSV}")
        self._parts = {each.filename.replace("\\", "/").lower(): each for each in file.infolist()}
        if "[content_types].xml" not in self._parts:
            raise InputError(
                "is a ZIP archive, but not an .xlsx workbook; extract the CSV file first, or save "
                "an .ods file as .xlsx"
            )

    def __contains__(self, part: str) -> bool:
        return part.lower() in self._parts

    def size(self, part: str) -> int:
        """Return a part's size in bytes, when decompressed."""
        return self._parts[part.lower()].file_size

    def check_size(self, part: str, limit: int) -> None:
        """Raise `InputError` if a part has more than `limit` bytes when decompressed."""
        if self.size(part) > limit:
            raise InputError(
                f"its part {quote(part)} has more than {limit:,} bytes when decompressed; {USE_CSV}"
            )

    def relations(self, part: str) -> Iterator[tuple[str, str, str]]:
        """Yield the id, kind and name of each part that `part` refers to. "" is the package."""
        folder, name = posixpath.split(part)
        for each in self.elements(posixpath.join(folder, "_rels", f"{name}.rels"), depth=1):
            target = posixpath.normpath(posixpath.join(folder, each.get("Target", "")))
            yield each.attrib["Id"], each.attrib["Type"].rpartition("/")[2], target.lstrip("/")

    def tags(self, part: str) -> Iterator[bytes]:
        """Yield a part as ASCII-compatible chunks that split no tag, for a quick search."""
        rest, is_utf16 = b"", None
        for chunk in self._chunks(part, 32 * _CHUNK_BYTES):
            if is_utf16 is None:
                is_utf16 = chunk.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            data = rest + (chunk.replace(b"\0", b"") if is_utf16 else chunk)
            end = max(0, data.rfind(b"<"))
            rest = data[end:]
            if len(rest) > MAX_ELEMENT_BYTES:
                raise _too_long(part)
            yield data[:end]
        yield rest

    def elements(self, part: str, depth: int, limit: int = MAX_OTHER_BYTES) -> Iterator[Element]:
        """Yield each element that is `depth` levels below a part's root, and then forget it."""
        return (each for _, each in self.children(part, depth, limit))

    def children(
        self, part: str, depth: int, limit: int = MAX_OTHER_BYTES
    ) -> Iterator[tuple[Element, Element]]:
        """Like `elements`, but with each element's parent.

        The tree is built in C and pruned after each chunk, which is several times as fast as a
        Python callback for each tag.
        """
        self.check_size(part, limit)
        builder = TreeBuilder()
        holder = builder.start("holder", {})
        parser, prolog = XMLParser(target=builder), _doctype_guard()
        pending = 0
        for chunk in self._chunks(part, _CHUNK_BYTES):
            if not len(holder):
                prolog.Parse(chunk)
            parser.feed(chunk)
            pending += len(chunk)
            for found in _prune(holder, depth, is_open=True):
                pending = 0
                yield found
            if pending > MAX_ELEMENT_BYTES:
                raise _too_long(part)
        parser.close()
        yield from _prune(holder, depth, is_open=False)

    def _chunks(self, part: str, size: int) -> Iterator[bytes]:
        info = self._parts[part.lower()]
        if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise zipfile.BadZipFile  # other methods are decompressed without a limit on memory
        with self._file.open(info) as file:
            while chunk := file.read(size):
                yield chunk


class SharedTexts:
    """The texts that cells refer to by number. They are loaded as far as needed, and packed."""

    def __init__(self, archive: Archive, part: str) -> None:
        self._items = archive.elements(part, 1, MAX_TEXT_BYTES) if part else iter(())
        self._packed = bytearray()
        self._ends = array("I", [0])

    def get(self, number: int) -> str:
        """Return a text. Raises `LookupError` if there is none with this number."""
        ends = self._ends
        while number + 1 >= len(ends):
            if (item := next(self._items, None)) is None:
                raise LookupError(number)
            self._packed += read_text(item).encode()
            ends.append(len(self._packed))
        if number < 0:
            raise LookupError(number)
        return self._packed[ends[number] : ends[number + 1]].decode()


@contextmanager
def open_archive(path: Path) -> Iterator[Archive]:
    """Open a workbook for the block. Raises `InputError` for damage that the block meets."""
    with path.open("rb") as file:
        try:
            with zipfile.ZipFile(file) as archive:
                yield Archive(archive)
        except InputError:
            raise
        except _DAMAGE as problem:
            raise InputError(
                f"is damaged, or is not an .xlsx workbook ({type(problem).__name__}); "
                "save it as CSV or .xlsx"
            ) from problem


def local_name(name: str) -> str:
    """Remove the namespace from a tag or attribute. Strict Open XML has other namespaces."""
    return name.rpartition("}")[2]


def read_text(item: Element) -> str:
    """Join the runs of a text, without its phonetic reading and surrounding white space."""
    text = ""
    for child in item:
        name = child.tag[-2:]
        if name in ("}t", "t"):
            text += child.text or ""
        elif name in ("}r", "r"):
            text += "".join(each.text or "" for each in child if local_name(each.tag) == "t")
    return unescape(text)


def unescape(text: str) -> str:
    """Decode escapes such as `_x000D_`, and remove surrounding white space."""
    if "_x" in text:
        text = _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)
    return text.strip()


def _prune(parent: Element, depth: int, *, is_open: bool) -> Iterator[tuple[Element, Element]]:
    """Remove the complete elements below `parent`, and yield those that are `depth` + 1 below.

    While `parent` is open, its last child may be incomplete.
    """
    complete = parent[:-1] if is_open else parent[:]
    del parent[: len(complete)]
    for child in complete:
        if depth:
            yield from _prune(child, depth - 1, is_open=False)
        else:
            yield parent, child
    if depth and len(parent):
        yield from _prune(parent[0], depth - 1, is_open=True)


def _doctype_guard() -> expat.XMLParserType:
    """Return a parser that refuses a document type, whose entities could expand without limit."""

    def refuse(*_: object) -> None:
        raise InputError("is not an .xlsx workbook: a part declares a document type")

    parser = expat.ParserCreate()
    parser.StartDoctypeDeclHandler = refuse
    return parser


def _too_long(part: str) -> InputError:
    return InputError(
        f"its part {quote(part)} has a row or text of more than {MAX_ELEMENT_BYTES:,} bytes"
    )
