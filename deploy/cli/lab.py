"""`kessai lab clean`: removes what drills and benchmarks left in the state folder."""

import shutil

import click

from deploy.cli.options import cli_errors
from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.local.program import end_all
from deploy.state import AGED_LEDGERS, STATE

RUNS = STATE / "runs"


@click.group()
def lab() -> None:
    """Manage the temporary clusters of drills and benchmarks."""


@lab.command(short_help="Kill the processes that runs left behind, and delete their data.")
def clean() -> None:
    """Kill leftover processes of finished or killed runs, and delete their data.

    That includes the ledgers built for `drill run --settled`.
    Runs in progress, evidence and clusters started with `kessai up` are kept.
    """
    folders = [Folder(path.parent) for path in sorted(RUNS.glob("*/topology.json"))]
    aged = Folder(AGED_LEDGERS)
    if AGED_LEDGERS.exists():
        folders.append(aged)
    if not folders:
        click.echo("nothing to clean")
    for folder in folders:
        try:
            lock = folder.lock("lab clean")
        except ClusterError as problem:
            click.echo(f"skipped: {problem}")
            continue
        with lock, cli_errors():
            end_all(folder.root)
            folder.clear()
            if folder is aged:
                shutil.rmtree(AGED_LEDGERS)
        click.echo(f"cleaned {folder.root}")
