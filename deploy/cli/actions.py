"""Shared by commands that change a cluster: confirmation, dry runs and the audit trail."""

import getpass
import os
import socket
import sys
from collections.abc import Sequence
from typing import Final

import click

from coordinator.event_log import WHY_MAX
from coordinator.keyvalue import EtcdRequestError
from coordinator.tls.names import CertificateError
from deploy.clusters import patience
from deploy.clusters.cluster_status import record_event
from deploy.topology import Topology

yes_option: Final = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
dry_run_option: Final = click.option(
    "--dry-run", is_flag=True, help="Check and print the change without making it."
)


def is_interactive() -> bool:
    """Whether the command was typed at an interactive shell, without redirection.

    Such a shell gives each command its own process group. A script's commands share the script's
    group, and under `ssh -t` or `docker run -t` the command leads the session.
    """
    terminals = all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))
    return terminals and os.getpgrp() == os.getpid() != os.getsid(0)


def confirm(preview: Sequence[str], *, skip: bool = False) -> None:
    """If interactive, prints `preview` and raises `click.Abort` unless the operator agrees."""
    if not skip and is_interactive():
        click.confirm("\n".join([*preview, "Continue?"]), abort=True, err=True)


def require_confirmation(warning: str) -> None:
    """Ask as `confirm` does, but refuse a script, which must pass `--yes`."""
    if not is_interactive():
        raise click.UsageError(f"{warning} Confirm with --yes.")
    confirm([warning])


def operator() -> str:
    """The `user@host` that runs this command."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = f"uid-{os.getuid()}"
    return f"{user}@{socket.gethostname()}".replace("/", "-")


def record_request(topology: Topology, kind: str, detail: str) -> None:
    """Record an action that the command is about to take, as `record_action` does."""
    record_action(topology, kind, detail)
    patience.begin_change()


def record_result(topology: Topology, kind: str, detail: str) -> None:
    """Record that the command has made its change, as `record_action` does."""
    patience.confirm_change()
    record_action(topology, kind, detail)


def record_action(topology: Topology, kind: str, detail: str) -> None:
    """Records an operator's action in the cluster's event log.

    An etcd outage must not block a repair, so the wait is brief, and a failure is only a warning.
    """
    try:
        with patience.patiently(patience.BRIEF_TIMEOUT_S):
            record_event(topology, operator(), "", kind, detail[:WHY_MAX])
    except (CertificateError, EtcdRequestError) as problem:
        click.echo(f"Warning: this action may be missing from `kessai events`: {problem}", err=True)
