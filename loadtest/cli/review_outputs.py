"""Keeps `kessai review` from replacing a file of the user's in the review directory."""

from pathlib import Path
from typing import Final

from deploy import own_files
from loadtest.availability.measurements import FILE_NAME as MEASUREMENTS

_IS_PAGE: Final = own_files.matching(r'.*Kessai <span class="kind">(<span[^>]*>)?Design review<')
_IS_DOCUMENT: Final = own_files.matching(r'\s*\{[^{]*"kind":\s*"kessai design review"')
_IS_MEASUREMENTS: Final = own_files.matching(r'\{"format":\d+,"topologies":')
_IS_CONCLUSION: Final = own_files.matching(r"\*\*[^\n]+\*\*\n")
_IS_TABLES: Final = own_files.matching(r"table,row,column,[a-z,]+,remark\r?\n")


def require_replaceable(folder: Path, *, with_measurements: bool = False) -> None:
    """Raise `InputError` if a review would replace anything but its own unedited files."""
    document = folder / "review.json"
    own_files.require_replaceable(document, _IS_DOCUMENT, may_be_stdout=True)  # it is what prints
    own_files.require_replaceable(folder / "review.html", _IS_PAGE)
    if with_measurements:
        own_files.require_replaceable(folder / MEASUREMENTS, _IS_MEASUREMENTS)
    own_files.require_replaceable(folder / "decision.csv", _IS_TABLES)
    # Any Markdown may start with a bold line.
    own_files.require_replaceable(
        folder / "decision.md", lambda file: document.exists() and _IS_CONCLUSION(file)
    )


def record(folder: Path) -> None:
    """Note the checksums of the files that people take away and edit. Raises `OSError`."""
    for name in ("decision.md", "decision.csv"):
        own_files.record(folder / name)
