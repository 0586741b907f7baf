"""Finds and kills the PostgreSQL servers under a directory.

Patroni detaches the postmaster, and every backend has its own session, so neither a pid file of
ours nor a process group covers them.
"""

import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from deploy.clusters.clock import Clock

DATABASE: Final = "database"
"""The directory, within a node's data directory, of the server beside it."""

_EXIT_TIMEOUT_S: Final = 10.0


def find(folder: Path) -> list[psutil.Process]:
    """Finds the PostgreSQL main processes whose data directory is below `folder`."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        match process.info["cmdline"]:
            case [program, "-D", data, *_] if program.endswith("/postgres"):
                if Path(data).is_relative_to(folder):
                    found.append(process)
    return found


def signal_trees(roots: Iterable[psutil.Process], number: signal.Signals) -> None:
    """Signals each process and then its descendants, so that a stopped one cannot fork more."""
    for root in roots:
        send([root], number)
        send(descendants(root), number)


def descendants(process: psutil.Process) -> list[psutil.Process]:
    """The descendants of a process that may have exited."""
    try:
        return process.children(recursive=True)
    except psutil.NoSuchProcess:
        return []


def kill(folder: Path) -> None:
    """Crashes the PostgreSQL servers below `folder`, with no checkpoint or notice to clients.

    The postmaster itself gets SIGQUIT, so that it releases its System V shared memory.
    """
    servers = find(folder)
    send(servers, signal.SIGSTOP)
    send([child for each in servers for child in descendants(each)], signal.SIGKILL)
    send(servers, signal.SIGQUIT)
    send(servers, signal.SIGCONT)
    if servers and not Clock().wait(lambda: not find(folder), _EXIT_TIMEOUT_S, every_s=0.02):
        send(find(folder), signal.SIGKILL)


def send(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    """Signals those of the processes that still exist."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
