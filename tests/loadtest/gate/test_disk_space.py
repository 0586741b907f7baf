"""A load test compares its plan with the free disk space before it starts."""

import shutil
from dataclasses import replace

import pytest

from loadtest.evidence.bundle import EvidenceError
from loadtest.gate.disk_space import check_disk_space
from loadtest.load.schedule import Profile

NIGHT = Profile("steady", "", 400, 8 * 3600, 100)


@pytest.fixture
def warnings_with(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)

    def check(free_gb, profile=NIGHT, ledgers=0, **local):
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=free_gb * 10**9))
        warnings = []
        check_disk_space(tmp_path / "load" / "run", profile, ledgers, warnings.append, **local)
        return warnings

    return check


def test_run_that_fits_starts_without_a_warning(warnings_with):
    assert warnings_with(60) == warnings_with(1, replace(NIGHT, duration_s=30), 5) == []


def test_run_whose_history_cannot_fit_is_refused(warnings_with, tmp_path):
    with pytest.raises(EvidenceError, match=rf"10\.4 GB.*{tmp_path} has 10\.0 GB free"):
        warnings_with(10)


def test_run_whose_temporary_files_or_ledgers_may_not_fit_gets_a_warning(warnings_with):
    assert len(warnings_with(11)) == len(warnings_with(60, ledgers=3)) == 1


def test_ramp_is_never_refused_because_it_may_stop_early(warnings_with):
    assert len(warnings_with(1, replace(NIGHT, name="ramp"))) == 1


def test_ledgers_of_a_local_cluster_need_space_on_the_same_disk(warnings_with):
    with pytest.raises(EvidenceError, match=r"31\.1 GB.*local cluster"):
        warnings_with(30, local_replicas=6)
    assert len(warnings_with(60, local_replicas=6)) == 1
    assert warnings_with(70, local_replicas=6) == []
