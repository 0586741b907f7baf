"""The link `clusters/NAME -> runs/NAME`, through which commands reach a drill's or demo's cluster.

The run locks its folder while it lives, and removes the link before it cleans up.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
lazy from deploy.local.program import Program

DEMO: Final = "demo"
"""The name of a demo's cluster. A number is added if it is taken."""


def is_live_link(root: Path) -> bool:
    """Whether `root` links to the folder of a living run, even if all of its nodes are dead."""
    if not root.is_symlink():
        return False
    try:
        folder = os.open(root, os.O_DIRECTORY)
    except OSError:
        return False
    try:
        fcntl.flock(folder, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(folder)
    return False


class RunLinkGuard:
    """Keeps a command from changing a run's cluster once the run has begun to clean up.

    It has no effect on a cluster that was not opened through such a link.
    """

    def __init__(self, root: Path) -> None:
        runs = root.parent.parent / "runs"
        is_run = root.is_symlink() and root.resolve().parent == runs.resolve()
        self._link = root if is_run else None

    def check(self) -> None:
        """Raise `ClusterError` if the run has ended."""
        if self._link and not is_live_link(self._link):
            advice = f"; delete the link {self._link}" if self._link.is_symlink() else ""
            raise ClusterError(f"the run that owned {self._link.name} has ended{advice}")

    @contextmanager
    def starting(self, program: Program) -> Iterator[None]:
        """Check before and after a start, since the run may clean up before the pid file exists."""
        self.check()
        yield
        try:
            self.check()
        except ClusterError:
            program.kill()
            raise
