"""Keeps a failure to print from changing a command's exit status, unless printing is its job."""

import codecs
import io
import locale
import os
import select
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TextIO

import click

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


def refuse_misread_arguments(arguments: Iterable[str]) -> None:
    """Raise a usage error if Python has read as UTF-8 what was typed in another encoding."""
    encoding = _legacy_encoding()
    if encoding and sys.flags.utf8_mode and not all(map(str.isascii, arguments)):
        raise click.UsageError(f"to give an argument in {encoding}, set PYTHONUTF8=0")


def survive_write_errors() -> None:
    """Let the command go on if its output is closed, or is on a full disk.

    Click and Python would abandon the work and exit with 1, which for a payment means "declined".
    Streams that an embedding program has replaced are left alone.
    """
    if sys.stdout is sys.__stdout__:
        sys.stdout = _reopen(sys.stdout)
    if sys.stderr is sys.__stderr__:
        sys.stderr = _reopen(sys.stderr)


@contextmanager
def requiring_output() -> Iterator[None]:
    """Fail the block as soon as standard output cannot be written, as an export must."""
    output = getattr(sys.stdout, "buffer", None)
    if not isinstance(output, _Output):  # an embedding program's stream raises by itself
        yield
        return
    output.is_required = True
    try:
        yield
        sys.stdout.flush()
    finally:
        output.is_required = False


def _reopen(stream: TextIO | None) -> TextIO:
    """Return a stream to the same file, whose writes cannot fail."""
    if stream is None:  # the shell has closed it; read-only, so that output counts as lost
        unwritable = _Output(os.open(os.devnull, os.O_RDONLY), "w")
        return io.TextIOWrapper(unwritable, "utf-8", "backslashreplace")
    with suppress(OSError):
        stream.flush()
    # No BufferedWriter: if Ctrl-C arrived just after a write, it would write those bytes again.
    output = _Output(stream.fileno(), "w", closefd=False)
    encoding = _legacy_encoding() or stream.encoding
    return io.TextIOWrapper(output, encoding, stream.errors, line_buffering=True)


def _legacy_encoding() -> str | None:
    """Return the locale's encoding if UTF-8, which Python uses in every locale, differs from it."""
    encoding = locale.getencoding()
    return None if encoding in ("UTF-8", "ANSI_X3.4-1968") else encoding


class _Output(io.FileIO):
    """A file that reports its first write error, and discards everything from then on."""

    is_required = False
    _has_failed = False

    def write(self, data: Any, /) -> int:
        """Write or discard all of `data`, and return its length."""
        rest = memoryview(data)
        while rest and not self._has_failed:
            try:
                rest = rest[os.write(self.fileno(), rest) :]
            except BlockingIOError:  # another process has made the shared pipe non-blocking
                poll = select.poll()
                poll.register(self, select.POLLOUT)
                poll.poll()
            except OSError as problem:
                self._has_failed = True
                self._report(problem)
        return len(data)

    def _report(self, problem: OSError) -> None:
        """Fail or warn. A closed pipe gets no message, because `| head` closes it on purpose."""
        is_closed_pipe = isinstance(problem, BrokenPipeError)
        if self.is_required and is_closed_pipe:
            raise problem  # click exits with 1
        if self.is_required:
            raise click.ClickException(f"cannot print: {problem.strerror}") from problem
        if not is_closed_pipe:
            warning = f"Warning: cannot print ({problem.strerror}); see the exit status.\n"
            with suppress(OSError):
                os.write(2, warning.encode())
