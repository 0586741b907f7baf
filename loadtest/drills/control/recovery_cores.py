"""Keeps the processes that return from a fault off the cores of those that serve.

A returning site starts up, makes about a hundred TLS handshakes and catches up, all at once. In
production it does that on its own hosts. On one machine it would starve the serving site, and the
drill would report the machine's shortage as the repair's downtime.

CPU affinity is used because any user can undo it, unlike a lower priority.
"""

import os
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import psutil

from deploy.clusters.interface import Cluster

RECOVERY_S: Final = 4.0
"""For how long after a repair its processes are confined."""

_POLL_INTERVAL_S: Final = 0.05


class RecoveryCores:
    """Confines returning processes to half of their cores, if they run on this machine."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._released = threading.Event()
        self._thread: threading.Thread | None = None
        self._former_cores: dict[int, list[int]] = {}  # by pid

    def confine(self, names: Collection[str]) -> None:
        """Confine the named processes for `RECOVERY_S`, including those that have yet to start."""
        self.release()
        if not self._cluster.names_by_pid():
            return
        self._released.clear()
        self._confine_running(names)
        self._thread = threading.Thread(target=self._run, args=(names,), daemon=True)
        self._thread.start()

    def release(self) -> None:
        """Give every process its cores back now."""
        self._released.set()
        if self._thread is not None:
            self._thread.join()
        self._restore()

    def _run(self, names: Collection[str]) -> None:
        """Confine the processes as they start, and release them at the end."""
        until_s = time.monotonic() + RECOVERY_S
        while not self._released.wait(_POLL_INTERVAL_S) and time.monotonic() < until_s:
            if len(self._former_cores) < len(names) and self._confine_running(names):
                until_s = time.monotonic() + RECOVERY_S  # nodes are restarted one at a time
        self._restore()

    def _confine_running(self, names: Collection[str]) -> bool:
        """Confine those of the processes that run by now, and return whether any is new."""
        running = {pid for pid, name in self._cluster.names_by_pid().items() if name in names}
        new = running.difference(self._former_cores)
        for pid in new:
            with suppress(OSError):  # it has exited
                cores = self._former_cores[pid] = sorted(os.sched_getaffinity(pid))
                _set_cores(pid, cores[len(cores) // 2 :])
        return bool(new)

    def _restore(self) -> None:
        """Undo the confinement, which the workers that were started meanwhile have inherited."""
        while self._former_cores:
            pid, cores = self._former_cores.popitem()
            _set_cores(pid, cores)
            with suppress(psutil.NoSuchProcess):
                for worker in psutil.Process(pid).children(recursive=True):
                    _set_cores(worker.pid, cores)


def _set_cores(pid: int, cores: Collection[int]) -> None:
    """Set the affinity of every thread of a process, unless it has exited."""
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                os.sched_setaffinity(int(thread), cores)
