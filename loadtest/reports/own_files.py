"""Recognises the two files of a report, so that a new report replaces nothing else."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec

_MASTHEAD: Final = re.compile(
    rb'Kessai <span class="kind">(<span[^>]*>)?(Drill|Load test|Live demo) report<'
)
"""The reports of every release have this, so it must not change in `base.html` or `words.toml`.

An incident's timeline and a design review share the layout and the title, but name another kind.
"""

_HEAD_BYTES: Final = 256 * 1024
"""The masthead follows the style sheet."""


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
        return _MASTHEAD.search(content.read(_HEAD_BYTES)) is not None


def _is_document(file: Path) -> bool:
    try:
        kind = msgspec.json.decode(file.read_bytes(), type=_Document).kind
    except (msgspec.MsgspecError, UnicodeError):
        return False
    return kind.startswith("kessai ") and kind.endswith(" report")
