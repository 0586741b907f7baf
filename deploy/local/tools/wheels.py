"""Installs packages from deploy/requirements.lock into a folder."""

import platform
import shutil
import sys
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path

from coordinator.runtime.installation import install_command
from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise
from deploy.download_policy import REFUSAL, is_offline
from deploy.local.tools.runtime_lock import SERIES
from deploy.packages import lock_file_entries


def requirements(names: Collection[str]) -> str:
    """Return the lock file's entries for `names`, with their hashes."""
    return "\n".join(entry for name, entry in lock_file_entries() if name in names)


def install(pinned: str, target: Path) -> None:
    """Unpack the runtime's wheels of the `pinned` requirements. Raises `ClusterError`."""
    tags = ["2014", *(f"_2_{glibc}" for glibc in range(17, 35))]
    arguments = [
        *("--only-binary=:all:", "--python-version", SERIES, "--no-compile"),
        *(f"--platform=manylinux{tag}_{platform.machine()}" for tag in tags),
    ]
    pip_install(pinned, target, *arguments)
    # The scripts in `bin` name this machine's interpreter.
    for unused in [target / "bin", *target.rglob("tests")]:
        shutil.rmtree(unused, ignore_errors=True)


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
