"""A load test's result is the same from disk as from memory, and needs little memory."""

import shutil
from random import Random

import pytest

from loadtest.bench import verdict
from loadtest.client import history_file
from loadtest.client.scratch import IN_MEMORY
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Workload
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.load.peak_period import find_busiest
from loadtest.load.schedule import Profile
from loadtest.runs.seal import EVENTS
from tests.loadtest.damaged_evidence import write_damaged_evidence


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("seed", "name"), list(enumerate(["steady", "replay", "ramp"] * 2)))
def test_result_from_disk_equals_that_in_memory_on_a_full_disk(tmp_path, monkeypatch, seed, name):
    (write_damaged_evidence(tmp_path, seed) / EVENTS).touch()
    criteria = Criteria(
        Workload(name, 40, 20, 4, ""),
        Profile(name, "", 40, 20, 4, (0.5, 0.8, 1.0)),
        Thresholds(max_p99_ms=100),
        verify=True,
        totals={},
    )
    assert history_file.scan(tmp_path).scratch is not IN_MEMORY
    from_disk = evaluate_folder(tmp_path, criteria)
    full = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    assert history_file.scan(tmp_path).scratch is IN_MEMORY
    assert evaluate_folder(tmp_path, criteria) == from_disk


@pytest.mark.parametrize("span_ms", [0, 5, 40, float("inf")])
def test_busiest_window_is_the_first_with_the_most_requests(span_ms):
    for seed in range(1, 50):
        times_ms = sorted(Random(seed).choices(range(100), k=seed))
        end_ms = max(times_ms, key=lambda end: sum(end - span_ms <= at <= end for at in times_ms))
        assert find_busiest(times_ms, span_ms) == (end_ms - span_ms, end_ms)


@pytest.mark.soak(ci=True)
def test_no_step_keeps_its_requests_in_memory(tmp_path_factory):
    short, long = (
        list(verdict.measure(tmp_path_factory.mktemp("run"), requests, verify=True))
        for requests in (10_000, 30_000)
    )
    for before, after in zip(short, long, strict=True):
        # This allows 420 bytes for each further request. Keeping only its intent takes twice that.
        assert after.peak_mib - before.peak_mib < 8, after.step
