"""Adds the live drill page to `kessai console`, and serves it for `--watch` and the demo."""

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from starlette.applications import Starlette
from starlette.routing import Route

from deploy.cli.console import console_command
from deploy.local.folder import Folder
from deploy.topology import Topology
from deploy.web import server
from deploy.web.app import Tab, build_app
from deploy.web.server import Page
from loadtest.reports import live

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
    topology: Topology | None,
    now: Callable[[], Topology] | None = None,
    until: int | None = None,
    *,
    is_local: bool = False,
) -> Starlette:
    """Build the web console application, including its drill tab.

    See `build_app` and `drill_tab` for the arguments.
    """
    return build_app(topology, now, [drill_tab(until)], is_local=is_local)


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


def _serve(port: str, parent_pid: str, cluster_folder: str = "") -> None:
    topology = Folder(Path(cluster_folder)).topology() if cluster_folder else None
    server.server_of(application(topology, until=int(parent_pid), is_local=True), int(port)).run()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
