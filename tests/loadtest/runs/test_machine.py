"""The machine's processor time is split among the cluster, the generator and other programs."""

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from loadtest.client import history_file
from loadtest.runs.core_waits import CoreWaitMeter
from loadtest.runs.cpu_quota import find_quotas
from loadtest.runs.machine import (
    MACHINE_HISTORY,
    Reading,
    find_owners,
    read_counters,
    sample_between,
    sampling_machine,
)
from tests.waiting import until


def test_processes_count_for_their_nearest_named_ancestor_and_the_rest_for_others():
    runner, locust, terminals, node, worker, other = os.getpid(), -1, -2, -3, -4, -5
    parents = {runner: 1, locust: runner, terminals: locust, node: runner, worker: node, other: 1}
    used_s = {runner: 0.2, locust: 0.2, terminals: 0.6, node: 1.0, worker: 0.4, other: 1.2}
    earlier = {pid: (parents[pid], 5.0) for pid in parents if pid != worker}
    later = {pid: (parents[pid], used_s[pid] + (5.0 if pid in earlier else 0)) for pid in parents}
    cluster = SimpleNamespace(names_by_pid=lambda: {node: "a1"})
    sample = sample_between(
        Reading(10.0, 2, 100.0, 50.0, 1.0, 7.0, earlier),
        Reading(12.0, 2, 104.0, 53.8, 1.2, 8.0, later),
        find_owners(cluster, [locust]),
    )
    assert (sample.generator_cores, sample.runner_cores) == (0.4, 0.1)
    assert sample.cluster_cores == {"a1": 0.7}
    assert (sample.busy_share, sample.others_share, sample.pressure) == (0.95, 0.3, 0.5)


def test_counters_agree_with_this_processs_own_clock():
    before_s = sum(os.times()[:4])
    parent, cpu_s = read_counters().processes[os.getpid()]
    assert parent == os.getppid()
    assert before_s - 0.05 <= cpu_s <= sum(os.times()[:4]) + 0.05


@pytest.mark.soak(ci=True)
def test_busy_generator_is_recorded_in_the_evidence(tmp_path):
    path = tmp_path / MACHINE_HISTORY
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            with sampling_machine(tmp_path, None, lambda: [busy.pid]):
                until(lambda: history_file.read([path]).machine)
        finally:
            busy.kill()
    samples = history_file.read([path]).machine
    assert samples[0].generator_cores > 0
    assert samples[0].cores == pytest.approx(len(os.sched_getaffinity(0)))


def test_child_that_exits_between_samples_counts_once_and_for_its_parent():
    earlier = {10: (1, 5.0), 11: (10, 2.0)}
    later = {10: (1, 7.5)}
    sample = sample_between(
        Reading(10.0, 2, 100.0, 50.0, 0.0, None, earlier),
        Reading(11.0, 2, 102.0, 50.5, 0.0, None, later),
        {10: "a1"},
    )
    assert (sample.cluster_cores, sample.others_share) == ({"a1": 0.5}, 0.0)


def test_process_that_competes_for_a_core_waits_and_a_stopped_one_does_not():
    loop = ["taskset", "-c", str(min(os.sched_getaffinity(0))), "sh", "-c", "while :; do :; done"]
    with subprocess.Popen(loop) as watched, subprocess.Popen(loop) as rival:
        meter = CoreWaitMeter(())
        try:
            meter.watch([], [watched.pid])
            until(lambda: meter.measure().total_ms > 0)
            watched.send_signal(signal.SIGSTOP)
            os.waitpid(watched.pid, os.WUNTRACED)
            meter.measure()
            rival_s = read_counters().processes[rival.pid][1]
            until(lambda: read_counters().processes[rival.pid][1] > rival_s + 0.05)
            assert meter.measure().total_ms == 0
        finally:
            meter.close()
            watched.kill()
            rival.kill()


V1 = {"cpu.cfs_period_us": "100000\n", "cpu.stat": "nr_periods 9\nthrottled_time 7000000\n"}
V2 = {"cpu.stat": "usage_usec 1\nthrottled_usec 7000\n"}


@pytest.mark.parametrize(
    ("entry", "source", "files", "name", "limited", "unlimited"),
    [
        ("3:cpu,cpuacct", "cgroup cgroup rw,cpu,cpuacct", V1, "cpu.cfs_quota_us", "50000", "-1"),
        ("0:", "cgroup2 cgroup2 rw", V2, "cpu.max", "50000 100000", "max 100000"),
    ],
)
@pytest.mark.parametrize("root", ["", "/container"])
def test_quota_of_an_ancestor_is_found(
    tmp_path, root, entry, source, files, name, limited, unlimited
):
    contents = {
        "proc/7/cgroup": f"5:cpuset:/other\n{entry}:{root}/job\n",
        "proc/self/mountinfo": f"1 2 0:3 {root or '/'} {tmp_path}/cpu rw shared:4 - {source}\n",
        **{f"cpu/{file}": text for file, text in (files | {name: limited}).items()},
        **{f"cpu/job/{file}": text for file, text in (files | {name: unlimited}).items()},
    }
    for path, text in contents.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    (quota,) = find_quotas(7, tmp_path / "proc")
    assert (quota.cores, quota.read_throttled_ms()) == (0.5, 7.0)
    assert not find_quotas(8, tmp_path / "proc")
