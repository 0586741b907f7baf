"""Reads the CPU time of a benchmark's processes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import psutil

from loadtest.stress.closed_loop import BenchError

Parts = Mapping[str, Sequence[int]]
"""Process ids, by the name under which their usage is reported."""


@contextmanager
def cpu_time(processes: Parts, trees: Parts) -> Iterator[dict[str, float]]:
    """Measure the CPU seconds that each group of processes uses during the block.

    The yielded dictionary is filled when the block ends.

    A part in `trees` includes its children, whether they still run or have exited.
    """
    before = _cpu_s(processes, trees)
    used_s: dict[str, float] = {}
    yield used_s
    used_s.update({part: now - before[part] for part, now in _cpu_s(processes, trees).items()})


def _cpu_s(processes: Parts, trees: Parts) -> dict[str, float]:
    """Return each process group's CPU seconds so far. Raises `BenchError` if a process exited."""
    try:
        return {
            part: sum(read(psutil.Process(pid)) for pid in pids)
            for parts, read in ((processes, read_cpu_s), (trees, _tree_s))
            for part, pids in parts.items()
        }
    except psutil.NoSuchProcess as error:
        raise BenchError(f"process {error.pid} exited during the measurement") from error


def read_cpu_s(process: psutil.Process) -> float:
    """Return a process's user and system CPU seconds."""
    times = process.cpu_times()
    return times.user + times.system


def _tree_s(process: psutil.Process) -> float:
    """Return the CPU seconds of a process and its running and finished children."""
    total = 0.0
    for child in process.children():
        with suppress(psutil.NoSuchProcess):
            total += read_cpu_s(child)
    times = process.cpu_times()
    return total + times.user + times.system + times.children_user + times.children_system
