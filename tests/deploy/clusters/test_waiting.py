"""`wait_for_process` on a simulated clock, and with a real process."""

import subprocess
from unittest.mock import Mock

import pytest

from deploy.clusters import ClusterError
from deploy.clusters.clock import Clock
from deploy.clusters.waiting import wait_for_process
from deploy.local.program import ProgramFailed
from tests.waiting import LIMIT_S


class FakeClock(Clock):
    def __init__(self):
        self.now_s = 0

    def now_ms(self):
        return self.now_s * 1000

    def sleep(self, seconds):
        self.now_s += seconds


@pytest.fixture
def clock():
    return FakeClock()


def wait(clock, is_ready=lambda: False, **changed):
    """Poll once a second for ten seconds, for a process that keeps running."""
    options = {
        "describe_exit": lambda: "",
        "timeout_message": "timed out",
        "timeout_s": 10,
        "poll_interval_s": 1,
    }
    wait_for_process(is_ready, clock=clock, **options | changed)


@pytest.mark.parametrize("ready_at_s", [0, 3, 10])
def test_wait_for_process_returns_at_the_first_successful_poll(clock, ready_at_s):
    wait(clock, lambda: clock.now_s >= ready_at_s)
    assert clock.now_s == ready_at_s


def test_wait_for_process_skips_the_exit_check_if_the_process_is_already_ready(clock):
    describe_exit = Mock(return_value="exited")
    wait(clock, lambda: True, describe_exit=describe_exit, timeout_s=0)
    describe_exit.assert_not_called()


@pytest.mark.parametrize("timeout_s", [0, 10])
def test_wait_for_process_raises_the_given_error_type_on_timeout(clock, timeout_s):
    with pytest.raises(ProgramFailed, match=r"^timed out$"):
        wait(clock, timeout_s=timeout_s, error=ProgramFailed)
    assert clock.now_s == timeout_s


def test_wait_for_process_builds_a_callable_timeout_message_at_the_timeout(clock):
    """A timeout message passed as a function is evaluated when the wait expires, not before."""
    with pytest.raises(ClusterError, match=r"^after 10 s$"):
        wait(clock, timeout_message=lambda: f"after {clock.now_s} s")


def test_wait_for_process_fails_before_the_timeout_if_the_process_exits(clock):
    with pytest.raises(ProgramFailed, match=r"^exited$"):
        wait(clock, describe_exit=lambda: "exited" if clock.now_s >= 2 else "", error=ProgramFailed)
    assert clock.now_s == 2


def test_wait_for_process_checks_for_an_exit_once_per_interval_and_at_the_timeout(clock):
    checked_at_s = []

    def describe_exit():
        checked_at_s.append(clock.now_s)
        return "exited" if clock.now_s >= 9 else ""

    with pytest.raises(ClusterError, match=r"^exited$"):
        wait(clock, describe_exit=describe_exit, exit_check_interval_s=4)
    assert checked_at_s == [4, 8, 10]


def test_wait_for_process_reports_the_exit_status_of_a_real_subprocess():
    with subprocess.Popen(["false"]) as process, pytest.raises(ClusterError, match="status 1"):
        wait(
            None,
            describe_exit=lambda: "" if process.poll() is None else f"status {process.returncode}",
            timeout_s=LIMIT_S,
            poll_interval_s=0.01,
        )
