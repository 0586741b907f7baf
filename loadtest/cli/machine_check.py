"""Stops a long measurement in its first seconds if the machine is too busy for it."""

from __future__ import annotations

import os
from functools import partial
from typing import Final

import click

from deploy.cli.errors import CannotRunError
from deploy.clusters.interface import Cluster
from loadtest.runs.machine_load import (
    count_cores,
    is_too_busy,
    measure_busy_share,
    sample_busy_share,
)

ALLOW_BUSY: Final = "KESSAI_ALLOW_BUSY"


class MachineBusyError(CannotRunError):
    """The machine is too busy to measure on, which makes any command inconclusive."""


def is_busy_allowed() -> bool:
    """Whether the user asked to measure on a busy machine. Raises `click.UsageError`."""
    value = os.environ.get(ALLOW_BUSY, "")
    try:
        return bool(click.BOOL(value))
    except click.BadParameter:
        raise click.UsageError(f"{ALLOW_BUSY} must be 1 or 0, not {value!r}") from None


def require_free_machine(cluster: Cluster | None = None) -> None:
    """Raise `MachineBusyError` if programs other than `cluster` leave too little processor time.

    Call it after anything that re-executes the command, and before starting any load.
    """
    if is_busy_allowed():
        return
    share, cores = measure_busy_share(partial(sample_busy_share, cluster)), count_cores()
    if is_too_busy(share):
        raise MachineBusyError(
            f"this machine is too busy to measure on: other programs used {share:.0%} of its "
            f"{cores} processor core{'s' if cores > 1 else ''} in the last five seconds. "
            f"Stop them and run the command again, or set {ALLOW_BUSY}=1 to measure anyway"
        )
