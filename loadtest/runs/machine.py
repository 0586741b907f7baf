"""Samples the machine's processor time during a run, by who used it."""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from deploy.clusters.interface import Cluster
from loadtest.client.history import MachineSample
from loadtest.client.history_file import Recorder

MACHINE_HISTORY: Final = "history-machine.ndjson"

_PROC: Final = Path("/proc")
_STAT_BYTES: Final = 1024
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_GENERATOR: Final = "/generator"  # no process of a cluster has such a name
_RUNNER: Final = "/runner"


@dataclass(frozen=True, slots=True)
class Reading:
    """The kernel's counters at one time. Processor time is in seconds.

    `busy_s` and `total_s` are of the `cores` that this process may use. `interrupts_s` is the part
    of `busy_s` that belongs to no program. `processes` has each pid's parent and processor time.
    """

    at_s: float
    cores: int
    total_s: float
    busy_s: float
    interrupts_s: float
    waited_s: float | None
    processes: Mapping[int, tuple[int, float]]


def read_counters() -> Reading:
    """Read the processor time of the machine and of every process."""
    rows = [line.split() for line in (_PROC / "stat").read_text().splitlines()]
    cpus = {int(row[0][3:]): row[1:9] for row in rows if row[0][3:].isdigit()}
    allowed = os.sched_getaffinity(0)
    # A container may number the processors that it shows differently.
    own = [ticks for number, ticks in cpus.items() if number in allowed] or list(cpus.values())
    user, nice, system, idle, iowait, irq, softirq, steal = (
        sum(map(int, column)) / _TICKS_PER_S for column in zip(*own, strict=True)
    )
    busy_s = user + nice + system + irq + softirq + steal
    return Reading(
        at_s=time.monotonic(),
        cores=len(own),
        total_s=busy_s + idle + iowait,
        busy_s=busy_s,
        interrupts_s=irq + softirq,
        waited_s=_read_pressure_s(),
        processes=dict(_read_processes()),
    )


def _read_pressure_s() -> float | None:
    """Return the total time in which some task waited for a processor; None if not reported."""
    try:
        some = (_PROC / "pressure/cpu").read_text().splitlines()[0]
    except OSError:
        return None
    return int(some.rpartition("total=")[2]) / 1e6


def _read_processes() -> Iterator[tuple[int, tuple[int, float]]]:
    """Yield each process's id with its parent and processor time. `psutil.Process` costs more."""
    for pid in psutil.pids():
        with suppress(OSError, IndexError):  # it has exited
            file = os.open(f"{_PROC}/{pid}/stat", os.O_RDONLY)
            try:
                fields = os.read(file, _STAT_BYTES).rpartition(b")")[2].split(maxsplit=13)
            finally:
                os.close(file)
            yield pid, (int(fields[1]), (int(fields[11]) + int(fields[12])) / _TICKS_PER_S)


def sample_between(before: Reading, after: Reading, owners: Mapping[int, str]) -> MachineSample:
    """Split the processor time between two readings among `owners` and other programs.

    A process belongs to its nearest ancestor in `owners`.
    """
    elapsed_s = after.at_s - before.at_s
    used: defaultdict[str, float] = defaultdict(float)
    for pid, (_, cpu_s) in after.processes.items():
        ancestor = pid
        while ancestor not in owners and ancestor in after.processes:
            ancestor = after.processes[ancestor][0]
        if ancestor in owners:
            earlier_s = before.processes.get(pid, (0, 0.0))[1]
            used[owners[ancestor]] += max(0.0, cpu_s - earlier_s) / elapsed_s
    total_s = (after.total_s - before.total_s) or elapsed_s
    busy_share = (after.busy_s - before.busy_s) / total_s
    programs_share = busy_share - (after.interrupts_s - before.interrupts_s) / total_s
    pressure = None
    if after.waited_s is not None and before.waited_s is not None:
        pressure = round(min(1.0, (after.waited_s - before.waited_s) / elapsed_s), 3)
    cores = {name: round(value, 3) for name, value in used.items()}
    return MachineSample(
        at_ms=round(1000 * after.at_s, 3),
        cores=after.cores,
        busy_share=round(busy_share, 3),
        others_share=round(max(0.0, programs_share - sum(used.values()) / after.cores), 3),
        pressure=pressure,
        generator_cores=cores.pop(_GENERATOR, 0.0),
        runner_cores=cores.pop(_RUNNER, 0.0),
        cluster_cores=cores,
    )


def find_owners(cluster: Cluster | None, generators: Iterable[int] = ()) -> dict[int, str]:
    """Name this process, its generators and the cluster's processes on this machine, by pid."""
    owners = {os.getpid(): _RUNNER, **dict.fromkeys(generators, _GENERATOR)}
    return owners | (cluster.names_by_pid() if cluster else {})


@contextmanager
def sampling_machine(
    folder: Path,
    cluster: Cluster | None,
    generator_pids: Callable[[], Iterable[int]],
    on_sample: Callable[[MachineSample], None] = lambda sample: None,
) -> Iterator[None]:
    """Within the block, add a sample to a run's evidence once a second, on a separate thread."""
    stopping = threading.Event()

    def sample(history: Recorder) -> None:
        """Write samples until the block ends."""
        before = read_counters()
        while not stopping.wait(1.0):
            after = read_counters()
            latest = sample_between(before, after, find_owners(cluster, generator_pids()))
            history.write(latest)
            on_sample(latest)
            before = after

    with Recorder(folder / MACHINE_HISTORY) as history:
        thread = threading.Thread(target=sample, args=(history,), name="machine", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()
