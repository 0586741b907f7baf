"""Recognises the two files of a report, so that a new report replaces nothing else."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

_TITLE_END: Final = "Kessai 決済</title>".encode()
"""The page of every release has this, so it must not change in `base.html`."""

_HEAD_BYTES: Final = 16 * 1024


class _Document(msgspec.Struct):
    kind: str


def find_foreign_file(page: Path) -> Path | None:
    """Return the page or its JSON file, if that has other content than a report. Raises `OSError`.

    An empty file has nothing to lose. It may come from `mktemp`, or from the shell's `>`.
    """
    for file, is_report in ((page, _is_page), (page.with_suffix(".json"), _is_document)):
        if file.is_file() and file.stat().st_size and not is_report(file):
            return file
    return None


def _is_page(file: Path) -> bool:
    with file.open("rb") as content:
        return _TITLE_END in content.read(_HEAD_BYTES)


def _is_document(file: Path) -> bool:
    try:
        kind = msgspec.json.decode(file.read_bytes(), type=_Document).kind
    except (msgspec.MsgspecError, UnicodeError):
        return False
    return kind.startswith("kessai ") and kind.endswith(" report")
