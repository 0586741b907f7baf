"""Runs a module in a child process that cannot outlive its node.

The child answers on a pipe of its own, because anything in its interpreter may print.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

NICENESS: Final = 10
"""About a tenth of a core that the node also wants, and all of an idle one."""

_PIPE_VARIABLE: Final = "KESSAI_WORKER_PIPE"


@contextmanager
def run_child_process(
    module: str, *arguments: str
) -> Iterator[tuple[subprocess.Popen[bytes], IO[bytes]]]:
    """Run a Python module as a child process, and kill it after the block. Raises `OSError`.

    Yields the process, and the pipe with what it passes to `send_to_parent`.
    """
    reading, writing = os.pipe()
    with open(reading, "rb", buffering=0) as answers:
        try:
            worker = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=Path(__file__).parents[2],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[writing],
                env={**os.environ, _PIPE_VARIABLE: str(writing)},
            )
        finally:
            os.close(writing)
        with worker:
            try:
                yield worker, answers
            finally:
                worker.kill()


def send_to_parent(data: bytes) -> None:
    """In the child: write to the parent's pipe, or to standard output if started by hand."""
    with open(int(os.environ.get(_PIPE_VARIABLE, 1)), "wb", closefd=False) as pipe:
        pipe.write(data)


def exit_with_parent() -> None:
    """In the child: exit as soon as the parent closes the input pipe, as it does when it dies."""

    def exit_on_eof() -> None:
        """Block until the parent process closes standard input, then exit this process."""
        os.read(0, 1)
        os._exit(1)

    threading.Thread(target=exit_on_eof, daemon=True).start()
