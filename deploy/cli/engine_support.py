"""The commands that exist only for the embedded engine, and what to use with PostgreSQL."""

from typing import Final

import click

from coordinator.runtime.installation import doc_path
from deploy.cli.errors import CannotRunError
from deploy.topology import Topology

ALTERNATIVES: Final = {
    "handover": "`{patronictl} switchover`",
    "site switch": "`{patronictl} switchover`, or `{patronictl} failover` if there is no primary",
    "pause": "`{patronictl} pause`",
    "resume": "`{patronictl} resume`",
    "new-disk": "`{patronictl} reinit`",
    "cutover": "`kessai database import` or `kessai database dump` to move a ledger",
    "backup": "PostgreSQL's backup tools, such as pg_basebackup or pgBackRest",
}
"""By command or command group."""


def require_support(context: click.Context, topology: Topology) -> None:
    """Raises `CannotRunError` if the command does not apply to the topology's engine."""
    if topology.postgres is None:
        return
    words = context.command_path.removeprefix(context.find_root().command_path).split()
    if words == ["backup", "run"] and topology.retention:
        return  # it only archives
    if words[:2] == ["backup", "archive"]:
        return
    for command in (" ".join(words[:length]) for length in (2, 1)):
        if advice := ALTERNATIVES.get(command):
            patronictl = "kessai patronictl" if topology.patroni else "patronictl"
            raise CannotRunError(
                f"`kessai {command}` does not apply to the PostgreSQL engine: "
                f"use {advice.format(patronictl=patronictl)} ({doc_path('operations/database.md')})"
            )
