"""The limiter keeps its processes paused, whatever happens to the others."""

import subprocess

import psutil
import pytest

from loadtest.stress.cpu_limit import cpu_limit
from tests.waiting import until

TINY_SHARE = 1e-6
"""So small that a process stays overdrawn for hours once it has run."""


@pytest.fixture
def busy():
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as process:
        yield psutil.Process(process.pid)
        process.kill()


def await_pause(process):
    until(lambda: process.status() == psutil.STATUS_STOPPED)


def test_process_that_another_limiter_resumes_is_paused_again(busy):
    with cpu_limit([busy.pid], TINY_SHARE):
        await_pause(busy)
        busy.resume()
        await_pause(busy)
    assert busy.status() != psutil.STATUS_STOPPED


def test_process_is_limited_although_another_has_exited(busy):
    with subprocess.Popen(["true"]) as exited:
        exited.wait()
    with cpu_limit([exited.pid, busy.pid], TINY_SHARE) as has_paused:
        await_pause(busy)
        until(has_paused)
