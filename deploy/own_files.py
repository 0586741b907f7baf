"""The guard that keeps a command's output from replacing a file of the user's.

A command calls `require_replaceable` for each file before it starts its work. It passes a
`Recogniser`, which knows that kind of output by its content.

Content cannot show whether somebody has edited a file. So after a command has written one that
people work in, such as alert rules or a spreadsheet, it calls `record`. The checksums are kept
beside the file and not in the state directory, because a CI job may keep only its workspace.
"""

import hashlib
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from deploy.inputs.values import InputError

Recogniser = Callable[[Path], bool]
"""Decides whether a file has the content of one kind of output. Raises `OSError`."""

CHECKSUMS: Final = ".kessai-written"
"""Has a line for each version of each recorded file in its folder, as `sha256sum` prints it."""

_HEAD_BYTES: Final = 256 * 1024
"""A report's masthead follows its style sheet."""


def matching(pattern: str) -> Recogniser:
    """Return a recogniser of the files whose start matches a regular expression."""

    def is_own(file: Path) -> bool:
        with file.open("rb") as content:
            head = content.read(_HEAD_BYTES).decode("utf-8-sig", errors="replace")
        return re.match(pattern, head, re.DOTALL) is not None

    return is_own


def with_headings(*headings: str) -> Recogniser:
    """Return a recogniser of the CSV files that have exactly these columns."""
    return matching(re.escape(",".join(headings)) + r"\r?\n")


def require_replaceable(file: Path, is_own: Recogniser, *, may_be_stdout: bool = False) -> None:
    """Raise `InputError` if writing `file` would destroy anything but Kessai's unedited output.

    An empty file has nothing to lose: it may come from `mktemp`. Nor has a device or a pipe.
    The file of the shell's `>` would get two contents, so it needs `may_be_stdout`.
    """
    try:
        if not file.is_file():
            return
        if not may_be_stdout and _is_stdout(file):
            raise InputError(f"{file} is also the standard output; redirect that to another file")
        if not file.stat().st_size:
            return
        if recorded := _read_checksums(file):
            problem = "" if compute_checksum(file) in recorded else "changed after Kessai wrote it"
        else:
            problem = "" if is_own(file) else "is not an earlier output of this command"
    except OSError as error:
        raise InputError(f"cannot read {error.filename or file}: {error.strerror}") from error
    if problem:
        raise InputError(
            f"{file} {problem}, and would be replaced; choose another name, or move that file"
        )


def record(file: Path) -> None:
    """Note the checksum of a file that Kessai has just written. Raises `OSError`."""
    if not file.is_file():
        return
    checksum, real = compute_checksum(file), file.resolve()
    if checksum in _read_checksums(file):
        return
    # Appended, so that commands can share a folder. The list may be another user's, as in /tmp.
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
    with (
        suppress(PermissionError),
        open(os.open(real.with_name(CHECKSUMS), flags, 0o666), "wb") as checksums,
    ):
        checksums.write(os.fsencode(f"{checksum}  {real.name}\n"))


def compute_checksum(file: Path) -> str:
    """Return a file's SHA-256 in hexadecimal. Raises `OSError`."""
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def _read_checksums(file: Path) -> set[str]:
    real = file.resolve()
    try:
        lines = os.fsdecode(real.with_name(CHECKSUMS).read_bytes()).splitlines()
    except FileNotFoundError, PermissionError:
        return set()
    entries = (line.partition("  ") for line in lines)
    return {checksum for checksum, _, name in entries if name == real.name}


def _is_stdout(file: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(1), file.stat())
    except OSError:  # the shell has closed it
        return False
