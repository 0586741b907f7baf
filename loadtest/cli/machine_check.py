"""Warns before a long measurement if other programs keep the machine busy."""

import os
from functools import partial
from typing import Final

import click

from deploy.clusters.interface import Cluster
from loadtest.runs.machine_load import (
    count_cores,
    is_too_busy,
    measure_busy_share,
    sample_busy_share,
)

ALLOW_BUSY: Final = "KESSAI_ALLOW_BUSY"


def _is_check_skipped() -> bool:
    """Whether the user turned the check off. Raises `click.UsageError`."""
    value = os.environ.get(ALLOW_BUSY, "")
    try:
        return bool(click.BOOL(value))
    except click.BadParameter:
        raise click.UsageError(f"{ALLOW_BUSY} must be 1 or 0, not {value!r}") from None


def warn_if_busy(cluster: Cluster | None = None) -> None:
    """Print a warning if programs other than `cluster` leave too little processor time.

    Call it after anything that re-executes the command, and before starting any load.
    """
    if _is_check_skipped():
        return
    share, cores = measure_busy_share(partial(sample_busy_share, cluster)), count_cores()
    if is_too_busy(share):
        click.echo(
            f"warning: this machine is busy: other programs used {share:.0%} of its "
            f"{cores} processor core{'s' if cores > 1 else ''} in the last five seconds. "
            "The results may be worse than on an idle machine",
            err=True,
        )
