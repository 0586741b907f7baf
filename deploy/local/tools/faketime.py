"""Uses libfaketime to offset the wall clock of a running process.

The monotonic clock, and therefore every timeout, is unaffected. Under libfaketime a gRPC server
uses several times more CPU, and Debian 12's version breaks Python's `time.sleep`.
"""

import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from deploy.environment import child_environment
from deploy.local.tools.tool import Tool, ToolMissing

_TRIAL_S: Final = 86_400
_CLOSE_S: Final = 60.0
_TRIAL: Final = "import time; print(time.time(), time.monotonic())"


def check(library: Path) -> None:
    """Raises `ToolMissing` unless this libfaketime shifts the wall clock and no other clock."""
    with tempfile.TemporaryDirectory() as folder:
        clock = Path(folder) / "clock"
        clock.write_bytes(moved_by(_TRIAL_S))
        command = [*under(library, clock), sys.executable, "-c", _TRIAL]
        try:
            answer = subprocess.run(
                command,
                env=child_environment(),
                capture_output=True,
                text=True,
                timeout=20,
                check=True,
            ).stdout
            wall, monotonic = (float(each) for each in answer.split())
        except (OSError, subprocess.SubprocessError, ValueError) as problem:
            raise ToolMissing(f"{library} cannot be used here: {problem}") from problem
    moved_s = wall - time.time()
    if abs(moved_s - _TRIAL_S) > _CLOSE_S or abs(monotonic - time.monotonic()) > _CLOSE_S:
        raise ToolMissing(
            f"{library} does not move the wall clock alone: by {moved_s:.0f} s instead of "
            f"{_TRIAL_S}"
        )


def under(library: Path, clock: Path) -> Sequence[str]:
    """Returns an `env ...` command prefix that fakes a process's clock with libfaketime.

    The offset is read from the file `clock`.
    The prefix execs the command, so the pid is kept. Changes take effect within two seconds.
    """
    return (
        "/usr/bin/env",
        f"LD_PRELOAD={library}",
        f"FAKETIME_TIMESTAMP_FILE={clock}",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_FORCE_MONOTONIC_FIX=0",  # or timed waits return at once, and threads spin
        "FAKETIME_CACHE_DURATION=1",
        "FAKETIME_DISABLE_SHM=1",  # every program has a clock of its own
        "NO_FAKE_STAT=1",
    )


def moved_by(offset_s: int) -> bytes:
    """Returns the content of a libfaketime file that shifts the clock by `offset_s`.

    A negative offset sets the clock behind.
    """
    return f"{offset_s:+d}\n".encode()


find: Final = Tool(
    packages=("libfaketime",),
    inside="usr/lib/*/faketime/libfaketimeMT.so.1",  # the one for programs with threads
    check=check,
    variable="KESSAI_FAKETIME",
).find
