"""A copy of an example, which a test runs as a user would."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from deploy.state import PROJECT
from tests.compatibility.command_line import kessai
from tests.waiting import LIMIT_S


class Result(NamedTuple):
    verdict: str
    lost: int
    duplicate: int


class Copy:
    """An example's folder."""

    def __init__(self, example: str, folder: Path) -> None:
        self.folder = folder
        assert kessai("drill", "new", folder, "--example", example).exit_code == 0
        self._files = set(folder.iterdir())

    def ctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self.folder / "ctl", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)

    @contextmanager
    def up(self) -> Iterator[None]:
        try:
            started = self.ctl("up")
            assert started.returncode == 0, started.stderr
            yield
        finally:
            self.ctl("down")
        self.assert_nothing_is_left()

    def drill(self, drill: str, name: str) -> Result:
        """Run a drill on the system file `name`, and return what Kessai found."""
        command = [sys.executable, PROJECT / "kessai.py", "drill", "run", drill, "--json"]
        command += ["--system", f"{name}.py", "--confirm", name]
        done = subprocess.run(
            command, cwd=self.folder, stdout=subprocess.PIPE, text=True, timeout=LIMIT_S
        )
        (run,) = json.loads(done.stdout)["runs"]
        affected = {finding["checker"]: finding["affected"] for finding in run["findings"]}
        self.affected, self.run = affected, run
        return Result(run["ruling"], affected["missing_charge"], affected["extra_charge"])

    def count(self, system: str) -> tuple[int, int]:
        """Return the lost and duplicate payments in the servers' own records."""
        counted = self.ctl("count", system)
        assert counted.returncode == 0, counted.stderr
        lost, duplicate = map(int, re.findall(r"\d+", counted.stdout))
        return lost, duplicate

    def processes(self) -> list[psutil.Process]:
        """Return the processes that work in the folder, as every server and command does."""
        return [
            process
            for process in psutil.process_iter(["cwd"])
            if (process.info["cwd"] or "").startswith(str(self.folder))
        ]

    def assert_nothing_is_left(self) -> None:
        assert self.processes() == []
        added = {path.name for path in set(self.folder.iterdir()) - self._files}
        assert added <= {"__pycache__", "report.html", "report.json"}
