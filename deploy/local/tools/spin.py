"""Locates or downloads the Spin model checker."""

import re
import subprocess
from pathlib import Path
from typing import Final

from deploy.local.tools.tool import Tool, ToolMissing


def version(spin: Path) -> str | None:
    """Return Spin's version, or None if `spin` is not a working Spin binary."""
    try:
        answer = subprocess.run(
            [spin, "-V"], capture_output=True, text=True, timeout=20, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    match = re.search(r"Spin Version (\S+)", answer.stdout)
    return match.group(1) if match else None


def _require_working_spin(spin: Path) -> None:
    """Raise `ToolMissing` unless the Spin model checker at this path runs."""
    if version(spin) is None:
        raise ToolMissing(f"{spin} is not a working Spin binary")


find: Final = Tool(
    packages=("spin",), inside="usr/bin/spin", check=_require_working_spin, variable="KESSAI_SPIN"
).find
