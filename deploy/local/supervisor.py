"""Runs a command, and when it has ended, however it did, ends all that it started.

`python -m deploy.local.supervisor COMMAND...` gives the command a folder for temporary files,
TMPDIR, and removes it at the end. Signals sent here reach the command, which may then stop what it
started in order; what is left after that is killed.

One that gets SIGKILL can clean up nothing. So the command is run by a second supervisor below the
first: whichever is left cleans up.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

_SECOND: Final = "--second"
_ADOPT_ORPHANS: Final = 36  # PR_SET_CHILD_SUBREAPER: whatever was started stays below us


def main(command: Sequence[str]) -> int:
    """Run `command`; its exit status, 128 and the signal's number if one ended it."""
    if command[0] == _SECOND:
        return supervise(command[2:], command[1])
    folder = tempfile.mkdtemp(prefix="kessai-")
    Path(folder).chmod(0o711)  # a command may go on as another user, who must get to its files
    second = [sys.executable, "-m", "deploy.local.supervisor", _SECOND, folder]
    return supervise([*second, *command], folder)


def supervise(command: Sequence[str], folder: str) -> int:
    """Run it with `folder` for its temporary files. In a session of its own it hears each signal
    once: from us, or when we are gone."""
    if ctypes.CDLL(None).prctl(_ADOPT_ORPHANS, 1, 0, 0, 0):
        raise OSError("orphans cannot be adopted")
    signals = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    child = os.posix_spawnp(
        "setpriv",
        ["setpriv", "--pdeathsig", "TERM", "--", *command],
        {**os.environ, "TMPDIR": folder},
        setsid=True,
        setsigmask=(),
        setsigdef=signals,
    )
    for number in signals:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, lambda heard, _: os.kill(child, heard))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
    ended, status = os.wait()
    while ended != child:  # an orphan
        ended, status = os.wait()
    with suppress(ChildProcessError):  # none is left
        while True:
            for each in psutil.Process().children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            os.wait()
    shutil.rmtree(folder, ignore_errors=True)
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
