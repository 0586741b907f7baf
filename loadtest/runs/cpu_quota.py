"""Finds the CPU quotas that apply to a process, in cgroups of version 1 and 2."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Quota:
    """A cgroup whose processes may together use `cores` of CPU."""

    group: Path
    cores: float

    def read_throttled_ms(self) -> float:
        """Return the total time for which the group was throttled. Raises `OSError`."""
        counters = dict(map(str.split, (self.group / "cpu.stat").read_text().splitlines()))
        if "throttled_usec" in counters:
            return int(counters["throttled_usec"]) / 1e3
        return int(counters.get("throttled_time", 0)) / 1e6


def find_quotas(pid: int, proc: Path = Path("/proc")) -> set[Quota]:
    """Return the quotas of a process's cgroup and of its visible ancestors."""
    try:
        groups = list(_list_groups(pid, proc))
    except OSError:
        return set()
    return {Quota(group, cores) for group in groups if (cores := _read_cores(group))}


def _list_groups(pid: int, proc: Path) -> Iterator[Path]:
    """Yield the folder of each cgroup that can limit a process's CPU time."""
    paths: dict[str, str] = {}  # by controller; the one hierarchy of version 2 has no name
    for line in (proc / f"{pid}/cgroup").read_text(errors="replace").splitlines():
        _, controllers, path = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), path)
    for line in (proc / "self/mountinfo").read_text(errors="replace").splitlines():
        mount, _, source = line.partition(" - ")
        kind, *_, options = source.split()
        controller = "" if kind == "cgroup2" else "cpu"
        has_cpu = kind == "cgroup2" or (kind == "cgroup" and "cpu" in options.split(","))
        root, mount_point = mount.split()[3:5]
        if has_cpu and controller in paths and Path(paths[controller]).is_relative_to(root):
            own = Path(paths[controller]).relative_to(root)
            yield from (mount_point / each for each in (own, *own.parents))


def _read_cores(group: Path) -> float | None:
    """Return a cgroup's quota in cores, or None if it has none."""
    for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
        with suppress(OSError, ValueError):  # no limit is written as "max" or -1
            quota, period = map(int, " ".join((group / n).read_text() for n in names).split())
            return quota / period if quota > 0 else None
    return None
