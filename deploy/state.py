"""Locates the state directory: `.kessai` in a checkout, otherwise `$XDG_STATE_HOME/kessai`.

clusters/NAME   what `kessai up` started; NAME is the `cluster` of its topology
runs/NAME       temporary clusters of drills, comparisons and benchmarks
aged-ledgers/   the large ledgers that drills with --settled copy
system-logs/    what a user's own code and commands print, which may hold secrets
evidence/ load/ reports/ terminals/ tools/

Every command closes it to other users (`ownership.protect_state`), so its files need no modes.
"""

import errno
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

PROJECT: Final = Path(__file__).resolve().parents[1]
"""The directory that contains Kessai's packages: a checkout, or site-packages."""


def _is_checkout(code: Path) -> bool:
    # Other wheels may leave a pyproject.toml in site-packages. In a checkout, the client's package
    # is in `proto`, and only an installation has it at the top.
    return (code / "pyproject.toml").exists() and not (code / "kessai_client").exists()


IS_CHECKOUT: Final = _is_checkout(PROJECT)
COMMAND: Final = "./kessai" if IS_CHECKOUT else "kessai"


def state_folder(code: Path, environment: Mapping[str, str]) -> Path:
    """Return the directory for Kessai's local state: `.kessai` in a checkout, else the XDG one.

    It is never in site-packages, which may be read-only or replaced.
    """
    if _is_checkout(code):
        return code / ".kessai"
    given = environment.get("XDG_STATE_HOME", "")
    # The XDG specification says to ignore a relative path.
    home = Path(given) if given.startswith("/") else Path.home() / ".local" / "state"
    return home / "kessai"


STATE: Final = state_folder(PROJECT, os.environ)
AGED_LEDGERS: Final = STATE / "aged-ledgers"


def describe_error(problem: Exception) -> str:
    """Return an error's text, with the remedy if the state directory cannot be written."""
    if IS_CHECKOUT or not isinstance(problem, OSError) or not isinstance(problem.filename, str):
        return str(problem)
    path = Path(problem.filename)
    is_state = STATE.is_relative_to(path) or path.is_relative_to(STATE)
    if is_state and problem.errno in (errno.EACCES, errno.EROFS, errno.ENOTDIR):
        return f"{problem}; cannot write to {STATE}, so set XDG_STATE_HOME to a writable folder"
    return str(problem)
