"""A PostgreSQL server of an example: its files and its processes."""

import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import click
import psutil

from deploy.clusters.clock import Clock
from deploy.clusters.subprocesses import run_or_raise
from deploy.environment import child_environment
from deploy.local import postmasters
from deploy.local.postgres import programs
from loadtest.examples import servers

EXIT_TIMEOUT_S = 10


class Server:
    """The server whose data is in `state/NAME/data`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.folder = (servers.STATE / name).resolve()
        self.data = self.folder / "data"

    def postmaster(self) -> psutil.Process | None:
        """Return PostgreSQL's main process. It need not be the child of what started it."""
        with suppress(OSError, ValueError, psutil.Error):
            pid = int((self.data / "postmaster.pid").read_text().partition("\n")[0])
            process = psutil.Process(pid)
            if str(self.data) in process.cmdline():  # the pid may have been reused
                return process
        return None

    def backends(self) -> list[psutil.Process]:
        """Return PostgreSQL's other processes."""
        postmaster = self.postmaster()
        return postmasters.descendants(postmaster) if postmaster else []

    def crash(self) -> None:
        """End PostgreSQL as a power failure would."""
        postmaster = self.postmaster()
        if postmaster is None:
            return
        postmasters.send([postmaster], signal.SIGSTOP)
        postmasters.send(self.backends(), signal.SIGKILL)
        # Unlike SIGKILL, SIGQUIT lets it release its shared memory. It writes no checkpoint.
        postmasters.send([postmaster], signal.SIGQUIT)
        postmasters.send([postmaster], signal.SIGCONT)
        wait_while(self.postmaster)
        postmasters.send([postmaster], signal.SIGKILL)


def wait_while(condition: Callable[[], object]) -> None:
    """Wait until a condition is false, or for at most `EXIT_TIMEOUT_S`."""
    Clock().wait(lambda: not condition(), EXIT_TIMEOUT_S, every_s=0.02)


def run_as_postgres(*command: str | Path, query: str = "") -> str:
    """Run a command as the user who owns PostgreSQL's files, and return its output."""
    return run_or_raise(
        programs.find().wrap(*command),
        lambda reason: click.ClickException(f"{command[0]} failed: {reason}"),
        input=query,
        env=child_environment(),
    )
