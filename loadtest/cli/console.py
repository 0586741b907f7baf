"""`kessai console`: pages to look at, of the cluster that is up and of the drill that plays."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import click
from starlette.routing import Route

from deploy.cli import params
from deploy.cli.options import CLUSTERS, topology_or_none
from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.state import PROJECT
from deploy.topology import Topology, with_certificates
from deploy.web import server
from deploy.web.console import page as console_page
from deploy.web.observer import Observer
from deploy.web.server import HOST, Page
from loadtest.cli.output import photograph
from loadtest.reports import live

PORT: Final = 7500
_BESIDE: Final = "KESSAI_CONSOLE"
_PARTS: Final = (
    *("title", "asof", "answer", "figures", "alarms", "next"),
    *("planned", "map", "course", "events"),
)
_DRILL_EVERY_S: Final = 0.5
_LOOKS_S: Final = 30.0  # a picture shows what was seen until then


@click.command()
@topology_or_none
@click.option(
    "--port",
    type=params.Integer(1, 65535),
    default=PORT,
    show_default=True,
    help=f"On {HOST}, for this machine only.",
)
@click.option("--write", is_flag=True, help="Take the pictures of both pages in docs/, and end.")
def console(topology: Topology | None, port: int, write: bool) -> None:
    """Pages that are live: the cluster that is up (運用画面), and the drill that plays (訓練)."""
    if write and topology is None:
        raise click.ClickException("no cluster is up that could be photographed: `kessai up` first")
    if not _is_free(port):
        raise click.ClickException(f"port {port} is in use; --port takes another")
    now = partial(_as_it_is_now, topology) if topology else None
    serving = server.server_of(application(topology, now), port)
    url = f"http://{HOST}:{port}"
    if not write:
        if topology is None:
            click.echo("no cluster is up: this shows drills only; `kessai up` first shows it, too")
        click.echo(f"{url}{'/' if topology else live.PATH}   (Ctrl-C ends it)")
        serving.run()
        return
    beside = threading.Thread(target=serving.run)
    beside.start()
    try:
        time.sleep(_LOOKS_S)
        for path, picture in (("/", "console.png"), (live.PATH, "drill.png")):
            photograph(url + path, PROJECT / "docs" / picture, "1440,960")
    finally:
        serving.should_exit = True
        beside.join()


def application(
    topology: Topology | None,
    now: Callable[[], Topology] | None = None,
    until: int | None = None,
) -> Any:
    """Both pages; without a cluster, that of drills alone. `now` as for `Observer`; `until` this
    process has ended."""
    watch = live.Watch()
    drill = Page(
        live.PATH, "drill.html", ("title", "stop", "whole"), lambda: live.page(watch.look())
    )
    pages, rooms = [drill], [(live.PATH, "Drills", "訓練")]
    observer = Observer(topology, now) if topology else None
    work: list[Callable[[], Any]] = [lambda: _renewing(drill, _DRILL_EVERY_S, until)]
    if observer is not None:

        def told() -> Mapping[str, Any]:
            return {"s": console_page(observer.seen, observer.course)}

        shown = Page("/", "console.html", _PARTS, told)
        pages.insert(0, shown)
        rooms.insert(0, ("/", "Console", "運用状況"))
        work += [observer.run, lambda: _renewing(shown, 1.0, None)]

    async def all_of_it() -> None:
        async with asyncio.TaskGroup() as tasks:
            for each in work:
                tasks.create_task(each())

    more = [Route(f"{live.PATH}/stop", live.Stopping().stop, methods=["POST"])]
    return server.application(pages, rooms, all_of_it, more)


async def _renewing(page: Page, every_s: float, until: int | None) -> None:
    while True:
        try:
            await page.renew()
        except Exception:  # the page says that it hears nothing; others go on
            traceback.print_exc()
        await asyncio.sleep(every_s)
        if until is not None and not _runs(until):
            signal.raise_signal(signal.SIGTERM)


def _as_it_is_now(topology: Topology) -> Topology:
    """A cutover changes what a cluster is made of."""
    root = CLUSTERS / topology.cluster
    with suppress(ClusterError):
        return with_certificates(Folder(root).topology(), root)
    return topology


def _is_free(port: int) -> bool:
    with suppress(OSError):
        socket.create_server((HOST, port)).close()
        return True
    return False


def _runs(pid: int) -> bool:
    with suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


watch_option = click.option(
    "--watch",
    is_flag=True,
    help="Also on a page that is live; at a terminal it stays until Ctrl-C.",
)


def open_beside() -> None:
    """The page of drills, in a process of its own that ends with this one. To be called before this
    network is left: whoever goes on from there has it already."""
    if _BESIDE in os.environ:
        return
    port = next(filter(_is_free, range(PORT, PORT + 100)))
    command = [sys.executable, "-m", "loadtest.cli.console", str(port), str(os.getpid())]
    nowhere = subprocess.DEVNULL
    beside = subprocess.Popen(
        command, cwd=PROJECT, stdout=nowhere, stderr=nowhere, start_new_session=True
    )
    while _is_free(port):
        if beside.poll() is not None:
            raise click.ClickException(f"the page could not be opened: {' '.join(command)}")
        time.sleep(0.1)
    os.environ[_BESIDE] = str(port)
    click.echo(f"on a page: http://{HOST}:{port}{live.PATH}", err=True)


def keep_open() -> None:
    """Until Ctrl-C, if anybody is there to press that."""
    if sys.stdin.isatty():
        click.echo("the page stays until Ctrl-C", err=True)
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(1)


if __name__ == "__main__":
    server.server_of(application(None, until=int(sys.argv[2])), int(sys.argv[1])).run()
