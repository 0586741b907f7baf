"""Samples the machine's processor time during a run, by who used it."""

import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import psutil

from deploy.clusters.interface import Cluster
from loadtest.client.history import CoreWait, MachineSample
from loadtest.client.history_file import Recorder
from loadtest.runs.core_waits import TICKS_PER_S, WAIT_INTERVAL_MS, CoreWaitMeter, read_core_ticks
from loadtest.runs.cpu_quota import find_quotas

MACHINE_HISTORY: Final = "history-machine.ndjson"

_PROC: Final = Path("/proc")
_STAT_BYTES: Final = 1024
_GENERATOR: Final = "/generator"  # no process of a cluster has such a name
_RUNNER: Final = "/runner"


@dataclass(frozen=True, slots=True)
class Reading:
    """The kernel's counters at one time. Processor time is in seconds.

    `busy_s` and `total_s` are of the `cores` that this process may use. `interrupts_s` is the part
    of `busy_s` that belongs to no program. `processes` has each pid's parent and processor time,
    which includes that of its exited children.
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
    own = read_core_ticks()
    user, nice, system, idle, iowait, irq, softirq, steal = (
        sum(column) / TICKS_PER_S for column in zip(*own, strict=True)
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
                fields = os.read(file, _STAT_BYTES).rpartition(b")")[2].split(maxsplit=15)
            finally:
                os.close(file)
            yield pid, (int(fields[1]), sum(map(int, fields[11:15])) / TICKS_PER_S)


def sample_between(before: Reading, after: Reading, owners: Mapping[int, str]) -> MachineSample:
    """Split the processor time between two readings among `owners` and other programs.

    A process belongs to its nearest ancestor in `owners`.
    """
    elapsed_s = after.at_s - before.at_s
    earlier_s = _carry_forward(before, after)
    used = {
        name: sum(max(0.0, after.processes[pid][1] - earlier_s[pid]) for pid in pids) / elapsed_s
        for name, pids in _group_by_owner(after, owners).items()
    }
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


def _carry_forward(before: Reading, after: Reading) -> defaultdict[int, float]:
    """Return the time already counted for each process, with that of children that have exited."""
    counted_s: defaultdict[int, float] = defaultdict(float)
    for pid, (_, cpu_s) in before.processes.items():
        heir = pid
        while heir not in after.processes and heir in before.processes:
            heir = before.processes[heir][0]
        counted_s[heir] += cpu_s
    return counted_s


def _group_by_owner(reading: Reading, owners: Mapping[int, str]) -> dict[str, list[int]]:
    """Return the ids of the processes that belong to each owner."""
    groups: dict[str, list[int]] = {}
    for pid in reading.processes:
        ancestor = pid
        while ancestor not in owners and ancestor in reading.processes:
            ancestor = reading.processes[ancestor][0]
        if ancestor in owners:
            groups.setdefault(owners[ancestor], []).append(pid)
    return groups


def find_owners(cluster: Cluster | None, generators: Iterable[int] = ()) -> dict[int, str]:
    """Name this process, its generators and the cluster's processes on this machine, by pid."""
    owners = {os.getpid(): _RUNNER, **dict.fromkeys(generators, _GENERATOR)}
    return owners | (cluster.names_by_pid() if cluster else {})


def _read_memory_mib(pids: Iterable[int]) -> float:
    """Return the resident memory of those processes that still exist."""
    pages = 0
    for pid in pids:
        with suppress(OSError):
            pages += int((_PROC / f"{pid}/statm").read_text().split()[1])
    return round(pages * os.sysconf("SC_PAGE_SIZE") / 2**20, 1)


def _take_samples(
    meter: CoreWaitMeter, list_owners: Callable[[], Mapping[int, str]], stopping: threading.Event
) -> Iterator[MachineSample]:
    """Yield a sample each second, and one for the remainder when `stopping` is set."""
    owners = list_owners()
    before = read_counters()
    while not stopping.is_set():
        groups = _group_by_owner(before, owners)
        groups.pop(_RUNNER, None)
        generator = groups.pop(_GENERATOR, ())
        meter.watch(groups.values(), generator)
        throttled_ms = meter.throttled_ms
        waits: list[CoreWait] = []
        while time.monotonic() < before.at_s + 1.0 and not stopping.is_set():
            time.sleep(WAIT_INTERVAL_MS / 1000)
            waits.append(meter.measure())
        after = read_counters()
        owners = list_owners()
        elapsed_ms = 1000 * (after.at_s - before.at_s)
        yield msgspec.structs.replace(
            sample_between(before, after, owners),
            memory_mib={name: _read_memory_mib(pids) for name, pids in groups.items()},
            waits=tuple(each for each in waits if each.total_ms),
            quota_cores=min((each.cores for each in meter.quotas), default=None),
            throttled_share=round(min(1.0, (meter.throttled_ms - throttled_ms) / elapsed_ms), 3),
        )
        before = after


@contextmanager
def sampling_machine(
    folder: Path,
    cluster: Cluster | None,
    generator_pids: Callable[[], Iterable[int]],
) -> Iterator[None]:
    """Within the block, add a sample to a run's evidence once a second, on a separate thread."""
    stopping = threading.Event()

    def sample(history: Recorder) -> None:
        """Write samples until the block ends."""
        quotas = {quota for pid in find_owners(cluster) for quota in find_quotas(pid)}
        with closing(CoreWaitMeter(quotas)) as meter:
            for each in _take_samples(
                meter, lambda: find_owners(cluster, generator_pids()), stopping
            ):
                with suppress(OSError):  # the generator reports a full disk
                    history.write(each)

    with Recorder(folder / MACHINE_HISTORY) as history:
        thread = threading.Thread(target=sample, args=(history,), name="machine", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()
