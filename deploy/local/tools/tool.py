"""Finds external programs and libraries on this machine, or downloads them with apt."""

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
from deploy.download_policy import REFUSAL, is_offline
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
    except subprocess.CalledProcessError as problem:
        # The loader names a missing library on standard error.
        reason = " ".join(problem.stderr.splitlines()[-3:]) or f"status {problem.returncode}"
        raise ToolMissing(f"{command[-1]} cannot be run: {reason}") from problem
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
        found = self.override() or next(self.usable_copies(tools, report, system), None)
        if found is None:
            if is_offline():
                raise self.fetch_error(REFUSAL)
            with install_lock(tools):
                found = next(self._downloaded_copies(tools), None) or self._fetch(tools, report)
        return found

    def override(self) -> Path | None:
        """Return the copy that `variable` names, if it is set. Raises `ToolMissing`."""
        if not (value := os.environ.get(self.variable)):
            return None
        path = Path(shutil.which(value) or value).absolute()
        try:
            self.check(path)
        except ToolMissing as problem:
            raise ToolMissing(f"{self.variable}: {problem}") from problem
        return path

    def usable_copies(
        self, tools: Path, report: Callable[[str], None], system: Path
    ) -> Iterator[Path]:
        """Yield the usable copies on `PATH`, in the system directories and in `tools`, in turn."""
        on_path = shutil.which(Path(self.inside).name)
        for found in (*([Path(on_path)] if on_path else []), *system.glob(self.inside)):
            try:
                self.check(found)
            except ToolMissing as problem:
                report(f"{problem}; using another one")
            else:
                yield found
        yield from self._downloaded_copies(tools)

    def install(
        self, folder: Path, unpack: Callable[[Path], None], report: Callable[[str], None]
    ) -> Path:
        """Let `unpack` fill a directory, check the tool in it, and make it `folder` atomically.

        Raises `ToolMissing`, or what `unpack` raises.
        """
        name = self.packages[0]
        with tempfile.TemporaryDirectory(prefix=".", dir=folder.parent) as work:
            root = Path(work) / "root"
            unpack(root)
            if not (copies := sorted(root.glob(self.inside))):
                raise ToolMissing(f"the package {name} has no {self.inside}")
            for found in copies:
                self.check(found)
            shutil.rmtree(folder, ignore_errors=True)
            root.rename(folder)
        report(f"{name} is in {folder}")
        return folder / copies[-1].relative_to(root)

    def fetch_error(self, problem: object) -> ToolMissing:
        """Build the error for a failed download, with what the user can do instead."""
        name = self.packages[0]
        advice = f"install {self.requirement or name}"
        if self.variable:
            advice += f", or set {self.variable} to its path"
        return ToolMissing(f"{name} could not be fetched: {problem}; {advice}")

    def _downloaded_copies(self, tools: Path) -> Iterator[Path]:
        """Yield the usable copies from earlier downloads."""
        for found in sorted(tools.glob(f"[!.]*/{self.inside}"), reverse=True):
            try:
                self.check(found)
            except ToolMissing:
                continue
            yield found

    def _fetch(self, tools: Path, report: Callable[[str], None]) -> Path:
        """Download the tool from the first suite that has it."""
        name = self.packages[0]
        report(f"no usable {name} found; fetching it with apt")
        try:
            return self.install(
                tools / name,
                lambda root: apt.fetch(
                    self.packages, root, report, self.too_old, self.dependencies
                ),
                report,
            )
        except apt.AptFailed as problem:
            raise self.fetch_error(problem) from problem


@contextmanager
def install_lock(tools: Path) -> Iterator[None]:
    """Holds a file lock so that only one process at a time installs into the tools folder.

    A second process waits, and then finds what the first one installed.
    """
    tools.mkdir(parents=True, exist_ok=True)
    with (tools / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
