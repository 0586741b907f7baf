"""Runs a local program to its end, and turns its failure into an error."""

import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from deploy.clusters import ClusterError
from deploy.download_policy import without_credentials


def run_or_raise(
    command: Sequence[str | Path], failure: str | Callable[[str], Exception], **options: Any
) -> str:
    """Return a program's output, or raise its error output with the credentials in URLs masked.

    `failure` begins a `ClusterError`, or builds the exception. `options` go to `subprocess.run`.
    """
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode:
        reason = without_credentials(done.stderr.strip()) or f"status {done.returncode}"
        raise failure(reason) if callable(failure) else ClusterError(f"{failure}: {reason}")
    return str(done.stdout)
