"""Installs packages from deploy/requirements.lock for another machine's Python."""

import operator
import platform
import re
import sys
from collections.abc import Callable, Collection
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from coordinator.runtime.installation import install_command
from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise
from deploy.download_policy import REFUSAL, is_offline
from deploy.packages import lock_file_entries

PYTHON_VERSIONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
_COMPARISONS: Final = {"<": operator.lt, ">=": operator.ge, "==": operator.eq, "!=": operator.ne}


def check_python(version: str, warn: Callable[[str], None]) -> None:
    """Warn of a Python that is newer than the tested ones. Raise `ClusterError` for any other."""
    if version in PYTHON_VERSIONS:
        return
    oldest, newest = PYTHON_VERSIONS[0], PYTHON_VERSIONS[-1]
    if not re.fullmatch(r"3\.[1-9][0-9]", version) or version < oldest:
        raise ClusterError(f"expected Python {oldest} or later, as in {newest}, not {version!r}")
    warn(f"Warning: Python {version} is untested. If it fails, use Python {oldest} to {newest}")


def requirements(names: Collection[str], python: str) -> str:
    """Build pinned pip requirements with hashes for `names` on Python `python`, such as "3.13".

    Version markers are evaluated here, because pip would apply them to its own interpreter.
    """
    minor, lines = int(python.partition(".")[2]), []
    for name, entry in lock_file_entries():
        markers = re.findall(r"python_full_version (\S+) '3\.(\d+)", entry)
        if name in names and all(_COMPARISONS[op](minor, int(other)) for op, other in markers):
            lines.append(" ".join([entry.split()[0], *re.findall(r"--hash=\S+", entry)]))
    return "\n".join(lines)


def install(pinned: str, python: str, target: Path, *options: str) -> None:
    """Unpacks the wheels of the `pinned` requirements into `target`. Raises `ClusterError`."""
    tags = ["2014", *(f"_2_{glibc}" for glibc in range(17, 35))]
    arguments = [
        *("--only-binary=:all:", "--python-version", python, *options),
        "--ignore-requires-python",  # pip would compare it with its own version
        *(f"--platform=manylinux{tag}_{platform.machine()}" for tag in tags),
    ]
    pip_install(pinned, target, *arguments)


def pip_install(pinned: str, target: Path, *options: str) -> None:
    """Install requirements that have hashes into the folder `target`. Raises `ClusterError`."""
    failure = "cannot install the Python packages"
    if is_offline():
        raise ClusterError(f"{failure}: {REFUSAL}")
    if find_spec("pip") is None:
        raise ClusterError(f"{failure} without pip: run {install_command('pip')}")
    command = [
        *(sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--require-hashes"),
        *("--no-input", "--disable-pip-version-check", *options),
        *("--no-user", "--target", str(target), "-r", "/dev/stdin"),
    ]
    run_or_raise(command, failure, input=pinned)
