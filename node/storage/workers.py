"""Runs a module in a child process that cannot outlive its node."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

NICENESS: Final = 10
"""About a tenth of a core that the node also wants, and all of an idle one."""


@contextmanager
def run_child_process(module: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Python module as a child process, and kill it after the block. Raises `OSError`."""
    with subprocess.Popen(
        [sys.executable, "-m", module, *arguments],
        cwd=Path(__file__).parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as worker:
        try:
            yield worker
        finally:
            worker.kill()


def exit_with_parent() -> None:
    """In the child: exit as soon as the parent closes the input pipe, as it does when it dies."""

    def exit_on_eof() -> None:
        """Block until the parent process closes standard input, then exit this process."""
        os.read(0, 1)
        os._exit(1)

    threading.Thread(target=exit_on_eof, daemon=True).start()
