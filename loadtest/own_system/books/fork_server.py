"""Answers each request in a fresh process, without starting Python again each time.

The server only forks and supervises. It never answers a request itself, so no request sees what an
earlier one did. When its standard input closes, it kills the running child and exits, so neither
can outlive the client. Requests and answers are single lines.
"""

import fcntl
import os
import select
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NoReturn

_TIMED_OUT: Final = b"timed out\n"


class ForkServer:
    """Starts `command`, which must call `serve`, when it is needed. Not thread-safe."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None

    def ask(self, request: bytes, within_s: float) -> bytes:
        """Return the answer, which is empty if its process died. Raises `TimeoutError`."""
        if self._process is None or self._process.poll() is not None:
            self.close()
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.write(b"%f %b\n" % (within_s, request))
            self._process.stdin.flush()
            line = self._process.stdout.readline()
        except BaseException:
            self.close()  # or the next request would get this one's answer
            raise
        if line == _TIMED_OUT:
            raise TimeoutError
        return line[:-1] if line.endswith(b"\n") else b""

    def close(self) -> None:
        """End the server and its child, and wait for them."""
        process, self._process = self._process, None
        if process:
            process.communicate()


def serve(answer: Callable[[bytes], bytes]) -> NoReturn:
    """Serve the requests on standard input. What `answer` prints goes to standard error."""
    lifeline = os.pipe()
    with (
        suppress(BrokenPipeError),  # the client was killed
        open(0, "rb", closefd=False) as requests,
        open(1, "wb", closefd=False) as answers,
    ):
        for line in requests:
            within_s, request = line[:-1].split(b" ", 1)
            reading, writing = os.pipe()
            if (child := os.fork()) == 0:
                os.close(reading)
                _answer_and_exit(answer, request, writing, lifeline)
            os.close(writing)
            answers.write(_supervise(child, reading, float(within_s)))
            answers.flush()
    os._exit(0)  # the client waits, and there is nothing to clean up


def _supervise(child: int, pipe: int, within_s: float) -> bytes:
    """Return the child's line, once the child and whatever it has started are killed."""
    try:
        with open(pipe, "rb") as output:
            # The client sends nothing while it waits, so standard input can only have closed.
            ready, _, _ = select.select([pipe, 0], [], [], within_s)
            line = output.readline() if pipe in ready else _TIMED_OUT
        return line if line.endswith(b"\n") else b"\n"
    finally:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)  # it may not have its own group yet
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        with suppress(ChildProcessError):  # SIGCHLD is ignored
            os.waitpid(child, 0)


def _end_with_server(reading: int, writing: int) -> None:
    """Have the kernel kill this process group when the server's end of a pipe closes.

    A thread could not act while the user's code holds the interpreter's lock, and a parent-death
    signal would spare the programs that this code has started.
    """
    fcntl.fcntl(reading, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(reading, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(reading, fcntl.F_SETFL, os.O_ASYNC)
    os.close(writing)  # last, in case the server is already dead


def _answer_and_exit(
    answer: Callable[[bytes], bytes], request: bytes, pipe: int, lifeline: tuple[int, int]
) -> NoReturn:
    try:
        os.setsid()
        _end_with_server(*lifeline)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        sys.stdout = sys.stderr  # which is not buffered
        line = answer(request) + b"\n"
        with open(pipe, "wb") as output:
            output.write(line)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)  # its threads may never end, and it must not return to the server's loop
