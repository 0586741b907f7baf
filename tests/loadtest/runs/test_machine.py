"""The machine's processor time is split among the cluster, the generator and other programs."""

import os
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from loadtest.client import history_file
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
    before_s = time.process_time()
    parent, cpu_s = read_counters().processes[os.getpid()]
    assert parent == os.getppid()
    assert before_s - 0.05 <= cpu_s <= time.process_time() + 0.05


def test_busy_generator_is_recorded_in_the_evidence(tmp_path):
    samples = []
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            with sampling_machine(tmp_path, None, lambda: [busy.pid], samples.append):
                until(lambda: samples)
        finally:
            busy.kill()
    assert history_file.read([tmp_path / MACHINE_HISTORY]).machine == tuple(samples)
    assert samples[0].generator_cores > 0
    assert samples[0].cores == pytest.approx(len(os.sched_getaffinity(0)))
