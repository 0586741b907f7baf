"""Waits for a process to reach a state, and fails early if the process exits."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Protocol

from deploy.clusters import ClusterError


class Clock(Protocol):
    """The time source of a wait. Every `Cluster` is one."""

    def now_ms(self) -> float:
        """The monotonic time in milliseconds."""

    def sleep(self, seconds: float) -> None:
        """Sleeps on this clock."""


def wait_for_process(
    is_ready: Callable[[], object],
    *,
    describe_exit: Callable[[], str],
    timeout_message: str | Callable[[], str],
    timeout_s: float,
    poll_interval_s: float,
    exit_check_interval_s: float = 0.0,
    error: type[ClusterError] = ClusterError,
    clock: Clock | None = None,
) -> None:
    """Polls `is_ready` until it is truthy. Raises `error` if the process exits or time runs out.

    `describe_exit` is the liveness check: it returns an empty string while the process runs, and
    the error message once it has exited. It is called after a failed poll, at most once per
    `exit_check_interval_s` because it may need SSH, and always before a timeout is reported.
    A callable `timeout_message` is evaluated at the timeout. `is_ready` is polled at least once.
    """
    now_ms = clock.now_ms if clock else lambda: time.monotonic() * 1000
    sleep = clock.sleep if clock else time.sleep
    started_ms = checked_ms = now_ms()
    while not is_ready():
        timed_out = now_ms() - started_ms >= timeout_s * 1000
        if timed_out or now_ms() - checked_ms >= exit_check_interval_s * 1000:
            if message := describe_exit():
                raise error(message)
            checked_ms = now_ms()
        if timed_out:
            raise error(timeout_message() if callable(timeout_message) else timeout_message)
        sleep(poll_interval_s)
