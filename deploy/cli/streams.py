"""Keeps a failure to print from changing a command's exit status."""

from __future__ import annotations

import codecs
import io
import os
import sys
from contextlib import suppress
from typing import Any, Final, TextIO

_SUBSTITUTE: Final = "kessai.substitute"
_IN_ASCII: Final = {"¥": "JPY ", "–": "-", "—": "-", "─": "-", "…": "...", "•": "*", "✗": "x"}
_UNDECODED_BYTES: Final = range(0xDC80, 0xDD00)


def substitute_unencodable() -> None:
    """Make standard output print a substitute for each character that its encoding lacks.

    Python already escapes them on standard error. JSON and files must not lose characters, so
    print those as UTF-8 bytes.
    """
    codecs.register_error(_SUBSTITUTE, _substitute)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_SUBSTITUTE)


def _substitute(problem: UnicodeError) -> tuple[str | bytes, int]:
    """Replace the first character that could not be encoded."""
    assert isinstance(problem, UnicodeEncodeError)
    character, end = problem.object[problem.start], problem.start + 1
    is_byte_based = not problem.encoding.startswith(("utf-16", "utf-32"))
    if ord(character) in _UNDECODED_BYTES and is_byte_based:  # a file name in another encoding
        return os.fsencode(character), end
    return _IN_ASCII.get(character, "?"), end


def survive_write_errors() -> None:
    """Let the command go on if its output is a closed pipe or a full disk.

    Click and Python exit with 1 after a failed write, which for a payment means "declined".
    Streams that an embedding program has replaced are left alone.
    """
    if sys.stdout is sys.__stdout__ and sys.stdout is not None:
        sys.stdout = _reopen(sys.stdout)
    if sys.stderr is sys.__stderr__ and sys.stderr is not None:
        sys.stderr = _reopen(sys.stderr)


def _reopen(stream: TextIO) -> TextIO:
    """Return a stream to the same file, whose writes cannot fail."""
    output = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(output, stream.encoding, stream.errors, line_buffering=True)


class _Output(io.FileIO):
    """A file that warns of its first write error, and discards everything from then on."""

    _has_failed = False

    def write(self, data: Any, /) -> int:
        """Write some of `data`, and return how many bytes are dealt with."""
        if not self._has_failed:
            try:
                return os.write(self.fileno(), data)
            except OSError as problem:
                self._has_failed = True
                warning = f"Warning: cannot print ({problem.strerror}); see the exit status.\n"
                with suppress(OSError):
                    os.write(2, warning.encode())
        return len(data)
