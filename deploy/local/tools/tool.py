"""Finds external programs and libraries on this machine, or downloads them with apt."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.environment import child_environment
from deploy.local.tools import apt
from deploy.state import STATE

TOOLS: Final = STATE / "tools"


class ToolMissing(ClusterError):
    """No usable version of an external tool was found or could be downloaded."""


def version_of(*command: str | Path, argument: str = "--version") -> str:
    """A program's version output. Raises `ToolMissing` if it cannot be run."""
    try:
        return subprocess.run(
            [*command, argument],
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=20,
            check=True,
        ).stdout
    except (OSError, subprocess.SubprocessError) as problem:
        raise ToolMissing(f"{command[-1]} cannot be run: {problem}") from problem


@dataclass(frozen=True, slots=True, kw_only=True)
class Tool:
    """An external program or library, and how to find, validate and download it.

    `packages` lists its apt package, then its libraries. `inside` is a glob for its path in the
    package. `check` raises `ToolMissing` for an unusable copy, and suites in `too_old` are skipped.
    `variable` names the environment variable that overrides the search. `requirement` tells the
    user what to install, if the package name is not enough. `dependencies` is a regular expression
    that selects more packages, for a tool whose package names differ between suites.
    """

    packages: tuple[str, ...]
    inside: str
    check: Callable[[Path], object] = version_of
    too_old: Collection[str] = ()
    variable: str = ""
    requirement: str = ""
    dependencies: str = ""

    def find(
        self,
        tools: Path = TOOLS,
        report: Callable[[str], None] = lambda line: None,
        system: Path = Path("/"),
    ) -> Path:
        """Locates a usable copy of this external program, and downloads one if there is none.

        `report` receives progress messages. Raises `ToolMissing`.
        """
        if override := os.environ.get(self.variable):
            path = Path(shutil.which(override) or override).absolute()
            try:
                self.check(path)
            except ToolMissing as problem:
                raise ToolMissing(f"{self.variable}: {problem}") from problem
            return path
        on_path = shutil.which(Path(self.inside).name)
        for found in (*([Path(on_path)] if on_path else []), *system.glob(self.inside)):
            try:
                self.check(found)
            except ToolMissing as problem:
                report(f"{problem}; using another one")
            else:
                return found
        fetched = self._find_downloaded_copy(tools)
        if fetched is None:
            with install_lock(tools):
                fetched = self._find_downloaded_copy(tools) or self._fetch(tools, report)
        return fetched

    def _find_downloaded_copy(self, tools: Path) -> Path | None:
        """Returns a usable copy of the program from an earlier download, or None."""
        for found in sorted(tools.glob(f"[!.]*/{self.inside}"), reverse=True):
            try:
                self.check(found)
            except ToolMissing:
                continue
            return found
        return None

    def _fetch(self, tools: Path, report: Callable[[str], None]) -> Path:
        """Downloads the tool and moves it into place atomically."""
        name = self.packages[0]
        report(f"no usable {name} found; fetching it with apt")
        with tempfile.TemporaryDirectory(prefix=".", dir=tools) as work:
            root = Path(work) / "root"
            try:
                apt.fetch(self.packages, root, report, self.too_old, self.dependencies)
            except apt.AptFailed as problem:
                advice = f"install {self.requirement or name}"
                if self.variable:
                    advice += f", or set {self.variable} to its path"
                raise ToolMissing(f"{name} could not be fetched: {problem}; {advice}") from problem
            for found in root.glob(self.inside):
                self.check(found)
            shutil.rmtree(tools / name, ignore_errors=True)
            root.rename(tools / name)
        found_now = self._find_downloaded_copy(tools)
        if found_now is None:
            raise ToolMissing(f"the package {name} has no {self.inside}")
        report(f"{name} is in {tools / name}")
        return found_now


@contextmanager
def install_lock(tools: Path) -> Iterator[None]:
    """Holds a file lock so that only one process at a time installs into the tools folder.

    A second process waits, and then finds what the first one installed.
    """
    tools.mkdir(parents=True, exist_ok=True)
    with (tools / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
