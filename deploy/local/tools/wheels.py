"""Installs packages from deploy/requirements.lock for another machine's Python."""

from __future__ import annotations

import operator
import platform
import re
import subprocess
import sys
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.state import PROJECT

PYTHON_VERSIONS: Final = ("3.11", "3.12", "3.13")
_COMPARISONS: Final = {"<": operator.lt, ">=": operator.ge, "==": operator.eq, "!=": operator.ne}


def _lock_file_entries() -> list[tuple[str, str]]:
    """Returns the package name and full text of each entry in requirements.lock."""
    lock = (PROJECT / "deploy" / "requirements.lock").read_text()
    return [(entry.partition("==")[0], entry) for entry in re.split(r"\n(?=[a-z])", lock)[1:]]


def with_dependencies(names: Iterable[str]) -> set[str]:
    """Returns the Python packages `names` with all their dependencies in the lock file."""
    found = set(names)
    users = [
        (name, set(entry.partition("# via")[2].split())) for name, entry in _lock_file_entries()
    ]
    while more := {name for name, via in users if via & found} - found:
        found |= more
    return found


def requirements(names: Collection[str], python: str) -> str:
    """Build pinned pip requirements with hashes for `names` on Python `python`, such as "3.13".

    Version markers are evaluated here, because pip would apply them to its own interpreter.
    """
    minor, lines = int(python.partition(".")[2]), []
    for name, entry in _lock_file_entries():
        markers = re.findall(r"python_full_version (\S+) '3\.(\d+)", entry)
        if name in names and all(_COMPARISONS[op](minor, int(other)) for op, other in markers):
            lines.append(" ".join([entry.split()[0], *re.findall(r"--hash=\S+", entry)]))
    return "\n".join(lines)


def install(pinned: str, python: str, target: Path, *options: str) -> None:
    """Unpacks the wheels of the `pinned` requirements into `target`. Raises `ClusterError`."""
    tags = ["2014", *(f"_2_{glibc}" for glibc in range(17, 35))]
    command = [
        *(sys.executable, "-m", "pip", "install", "-qq", "--no-deps", "--require-hashes"),
        *("--only-binary=:all:", "--python-version", python, *options),
        "--ignore-requires-python",  # pip would compare it with its own version
        *(f"--platform=manylinux{tag}_{platform.machine()}" for tag in tags),
        *("--no-user", "--target", str(target), "-r", "/dev/stdin"),
    ]
    done = subprocess.run(command, input=pinned, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ClusterError(f"cannot install the Python packages: {done.stderr.strip()}")
