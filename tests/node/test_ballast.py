"""The ballast file holds space in reserve, and never fills a disk itself."""

import errno
import os
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.runtime.settings import SettingsError
from deploy import topology
from node import ballast
from node.host_monitor import HostMonitor
from tests.node.test_host_monitor import report

MIB = 1 << 20


@pytest.fixture
def volume(tmp_path, monkeypatch):
    """A 200 MiB volume, of which other files use all but `room`."""
    fake = SimpleNamespace(room=100 * MIB)
    monkeypatch.setattr(
        "shutil.disk_usage",
        lambda _: SimpleNamespace(total=200 * MIB, free=fake.room - ballast.held_bytes(tmp_path)),
    )
    return fake


@pytest.mark.parametrize(
    ("volume_mib", "size_mib"), [(4, 0), (64, 8), (1000, 80), (10_000, 100), (14_000_000, 1024)]
)
def test_ballast_is_sized_for_its_volume(volume_mib, size_mib):
    assert ballast.wanted_bytes(volume_mib * MIB, 1024 * MIB) == size_mib * MIB


@given(st.integers(0, 1 << 50), st.integers(0, 1 << 40))
def test_ballast_always_fits_an_empty_volume(volume_bytes, limit):
    size = ballast.wanted_bytes(volume_bytes, limit)
    assert size <= limit
    assert size * (1 + ballast.HEADROOM) <= volume_bytes


def test_released_ballast_is_reported_as_missing_until_there_is_plenty_of_room(
    volume, tmp_path, monkeypatch
):
    monkeypatch.setenv(ballast.LIMIT_VARIABLE, "2")
    monitor = HostMonitor(topology.load(topology.DEFAULT).settings("a1", tmp_path), None)

    def look():
        status = report(monitor)
        return status.ballast_bytes, status.ballast_missing

    assert look() == (2 * MIB, False)
    volume.room = 2 * MIB  # full: it is the operator who releases it
    assert look() == (2 * MIB, False)
    (tmp_path / ballast.BALLAST).unlink()
    volume.room = 10 * MIB - 1
    assert look() == (0, True)
    volume.room += 1
    assert look() == (2 * MIB, False)


@pytest.mark.parametrize("cause", ["another writer", "an error"])
def test_interrupted_allocation_gives_its_space_back(volume, tmp_path, monkeypatch, cause):
    allocate = os.posix_fallocate

    def allocate_then_run_out(*arguments):
        allocate(*arguments)
        if cause == "an error":
            raise OSError(errno.ENOSPC, "no space")
        volume.room = 4 * MIB

    monkeypatch.setattr(os, "posix_fallocate", allocate_then_run_out)
    assert ballast.maintain(tmp_path, MIB) == 0
    assert list(tmp_path.iterdir()) == []


def test_sparse_copy_is_allocated_again_and_a_lower_limit_shrinks_the_file(volume, tmp_path):
    file = tmp_path / ballast.BALLAST
    file.touch()
    os.truncate(file, 2 * MIB)
    assert ballast.held_bytes(tmp_path) == 0
    assert [ballast.maintain(tmp_path, size * MIB) for size in (2, 1, 0)] == [2 * MIB, MIB, 0]
    assert not file.exists()


@pytest.mark.parametrize("text", ["-1", "1.5", "1G", "٣", "9" * 5000], ids=lambda text: text[:4])
def test_invalid_limit_is_an_error_that_names_the_variable(monkeypatch, text):
    monkeypatch.setenv(ballast.LIMIT_VARIABLE, text)
    with pytest.raises(SettingsError, match=ballast.LIMIT_VARIABLE):
        ballast.read_limit_bytes()
