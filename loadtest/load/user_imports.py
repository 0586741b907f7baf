"""Lets a system file or a scenario import the modules of the user's own project."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Final

from deploy.state import IS_CHECKOUT

_PATH_VARIABLES: Final = ("PYTHONPATH", "KESSAI_PYTHONPATH")
"""The launcher moves the first to the second, so that it cannot affect Kessai's own imports."""


def list_import_folders(file: Path) -> list[str]:
    """Return the file's folder, the working directory, and the entries of `PYTHONPATH`."""
    folders = [str(file.parent)]
    entries = [each for name in _PATH_VARIABLES for each in os.getenv(name, "").split(os.pathsep)]
    with suppress(FileNotFoundError):  # the working directory was deleted
        folders += [os.getcwd(), *map(os.path.abspath, filter(None, entries))]
    return list(dict.fromkeys(folders))


def allow_imports(folders: Sequence[str], *, before_libraries: bool) -> None:
    """Add folders to this process's import path."""
    position = 0 if before_libraries else len(sys.path)
    sys.path[position:position] = folders
    if IS_CHECKOUT:
        sys.meta_path.insert(0, _UsersTestsFinder(folders))


class _UsersTestsFinder:
    """Finds the user's package `tests`, which that of a checkout of Kessai would hide."""

    def __init__(self, folders: Sequence[str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return None for any other name, so that Python's own finders look for it."""
        return PathFinder.find_spec(name, self._folders) if name == "tests" else None
