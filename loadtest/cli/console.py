"""Adds the live drill page to `kessai console`, and serves it for `--watch`."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import click
from starlette.applications import Starlette
from starlette.routing import Route

from deploy.cli.console import PORT, console_command, is_port_free
from deploy.state import PROJECT
from deploy.topology import Topology
from deploy.web import server
from deploy.web.app import Tab, build_app
from deploy.web.server import HOST, Page
from loadtest.reports import live

_PORT_VARIABLE: Final = "KESSAI_CONSOLE"
_DRILL_EVERY_S: Final = 0.5


def drill_tab(until: int | None = None) -> Tab:
    """Build the web console's tab that shows the running drill.

    The server stops when the process with pid `until` exits.
    """
    watch = live.RecordingFinder()
    page = Page(
        live.PATH, "drill.html", ("title", "stop", "whole"), lambda: live.page(watch.look())
    )
    stop = Route(f"{live.PATH}/stop", live.StopHandler().stop, methods=["POST"])
    tasks = [] if until is None else [partial(_exit_after, until)]
    return Tab(page, "Drills", "訓練", _DRILL_EVERY_S, [stop], tasks)


console = console_command(drill_tab)


def application(
    topology: Topology | None, now: Callable[[], Topology] | None = None, until: int | None = None
) -> Starlette:
    """Build the web console application, including its drill tab.

    See `build_app` and `drill_tab` for the arguments.
    """
    return build_app(topology, now, [drill_tab(until)])


async def _exit_after(pid: int) -> None:
    """Terminate this process once the process `pid` has exited."""
    while True:
        await asyncio.sleep(_DRILL_EVERY_S)
        if not _is_running(pid):
            signal.raise_signal(signal.SIGTERM)


def _is_running(pid: int) -> bool:
    """Whether a process with this pid exists."""
    with suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


watch_option = click.option(
    "--watch",
    is_flag=True,
    help="Also serve a live page; at a terminal it stays open until Ctrl-C.",
)


def start_live_page() -> None:
    """Serve the live drill page from a child process that exits with this one.

    Call it before entering a network namespace. Later calls, also in child processes, do nothing.
    """
    if _PORT_VARIABLE in os.environ:
        return
    port = next(filter(is_port_free, range(PORT, PORT + 100)))
    command = [sys.executable, "-m", "loadtest.cli.console", str(port), str(os.getpid())]
    nowhere = subprocess.DEVNULL
    beside = subprocess.Popen(
        command, cwd=PROJECT, stdout=nowhere, stderr=nowhere, start_new_session=True
    )
    while is_port_free(port):
        if beside.poll() is not None:
            raise click.ClickException(f"the page could not be opened: {' '.join(command)}")
        time.sleep(0.1)
    os.environ[_PORT_VARIABLE] = str(port)
    click.echo(f"Live page: http://{HOST}:{port}{live.PATH}", err=True)


def keep_open() -> None:
    """Keep the live page open by blocking until Ctrl-C, if standard input is a TTY."""
    if sys.stdin.isatty():
        click.echo("the page stays until Ctrl-C", err=True)
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(1)


if __name__ == "__main__":
    server.server_of(application(None, until=int(sys.argv[2])), int(sys.argv[1])).run()
