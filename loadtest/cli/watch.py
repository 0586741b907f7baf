"""Serves the console beside a command: for the option `--watch`, and for the live demo."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import click

from deploy.state import PROJECT
lazy from deploy.cli.console import PORT, is_port_free
lazy from deploy.web.server import HOST
lazy from loadtest.reports import live

_PORT_VARIABLE: Final = "KESSAI_CONSOLE"
_SPARE_PORTS: Final = range(7520, 7600)  # the built-in topologies have etcd from 7501 up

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
    with ExitStack() as stack:
        url = start_console(stack)
        stack.pop_all()  # it must survive the command's restart in a network namespace
    os.environ[_PORT_VARIABLE] = url.rpartition(":")[2]
    click.echo(f"Live page: {url}{live.PATH}", err=True)


def start_console(stack: ExitStack, cluster_folder: Path | None = None) -> str:
    """Serve the console until `stack` closes or this process exits, and return its URL."""
    # The web server is slow to import.
    port = next(filter(is_port_free, (PORT, *_SPARE_PORTS)))
    command = [sys.executable, "-m", "loadtest.cli.console", str(port), str(os.getpid())]
    if cluster_folder:
        command.append(str(cluster_folder))
    nowhere = subprocess.DEVNULL
    beside = subprocess.Popen(
        command, cwd=PROJECT, stdout=nowhere, stderr=nowhere, start_new_session=True
    )
    stack.callback(beside.wait)
    stack.callback(beside.kill)
    while is_port_free(port):
        if beside.poll() is not None:
            raise click.ClickException(f"the page could not be opened: {' '.join(command)}")
        time.sleep(0.1)
    return f"http://{HOST}:{port}"


def keep_open() -> None:
    """Keep the live page open by blocking until Ctrl-C, if standard input is a TTY."""
    if sys.stdin.isatty():
        click.echo("the page stays until Ctrl-C", err=True)
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(1)
