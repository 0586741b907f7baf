"""Runs a command and kills all its descendants when it exits.

`python -m deploy.local.supervisor COMMAND...` gives the command a private TMPDIR and removes it
afterwards. Signals are forwarded, so the command can shut down gracefully.

Two supervisors are nested, so that if either receives SIGKILL, the other cleans up.
"""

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

from deploy.ownership import hand_back, protect_state

_SECOND: Final = "--second"
_ADOPT_ORPHANS: Final = 36  # PR_SET_CHILD_SUBREAPER: orphans are reparented to this process


def main(command: Sequence[str]) -> int:
    """Runs `command` under a supervisor, and returns its exit status or 128 plus its signal."""
    if command[0] == _SECOND:
        return supervise(command[2:], command[1])
    protect_state()
    folder = tempfile.mkdtemp(prefix="kessai-")
    Path(folder).chmod(0o711)  # the command may switch to another user
    second = [sys.executable, "-m", "deploy.local.supervisor", _SECOND, folder]
    status = supervise([*second, *command], folder)
    hand_back()
    return status


def supervise(command: Sequence[str], folder: str) -> int:
    """Run `command` with `folder` as TMPDIR, then kill its leftover processes and delete `folder`.

    It runs in a new session, so that it gets each signal once.
    """
    if ctypes.CDLL(None).prctl(_ADOPT_ORPHANS, 1, 0, 0, 0):
        raise OSError("prctl(PR_SET_CHILD_SUBREAPER) failed")
    signals = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    child = os.posix_spawnp(
        "setsid",  # a Python that was built for an old C library lacks the argument of this name
        ["setsid", "setpriv", "--pdeathsig", "TERM", "--", *command],
        {**os.environ, "TMPDIR": folder},
        setsigmask=(),
        setsigdef=signals,
    )
    for number in signals:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, lambda received, _: os.kill(child, received))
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
