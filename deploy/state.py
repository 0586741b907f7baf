"""Locates the state directory: `.kessai` in a checkout, otherwise `$XDG_STATE_HOME/kessai`.

clusters/NAME   what `kessai up` started; NAME is the `cluster` of its topology
runs/NAME       temporary clusters of drills, comparisons and benchmarks
aged-ledgers/   the large ledgers that drills with --settled copy
system-logs/    what a user's own code and commands print, which may hold secrets
evidence/ load/ reports/ terminals/ tools/
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

PROJECT: Final = Path(__file__).resolve().parents[1]
"""The directory that contains Kessai's packages: a checkout, or site-packages."""

IS_CHECKOUT: Final = (PROJECT / "pyproject.toml").exists()
COMMAND: Final = "./kessai" if IS_CHECKOUT else "kessai"


def state_folder(code: Path, environment: Mapping[str, str]) -> Path:
    """Return the directory for Kessai's local state: `.kessai` in a checkout, else the XDG one.

    It is never in site-packages, which may be read-only or replaced.
    """
    if (code / "pyproject.toml").exists():
        return code / ".kessai"
    given = environment.get("XDG_STATE_HOME", "")
    # The XDG specification says to ignore a relative path.
    home = Path(given) if given.startswith("/") else Path.home() / ".local" / "state"
    return home / "kessai"


STATE: Final = state_folder(PROJECT, os.environ)
AGED_LEDGERS: Final = STATE / "aged-ledgers"
