"""Waits for a process to reach a state, and fails early if the process exits."""

from collections.abc import Callable

from deploy.clusters import ClusterError
from deploy.clusters.clock import Clock


def wait_for_process(
    is_ready: Callable[[], object],
    *,
    describe_exit: Callable[[], str],
    timeout_message: str | Callable[[], str],
    timeout_s: float,
    poll_interval_s: float,
    exit_check_interval_s: float = 0.0,
    error: type[Exception] = ClusterError,
    clock: Clock | None = None,
) -> None:
    """Polls `is_ready` until it is truthy. Raises `error` if the process exits or time runs out.

    `describe_exit` is the liveness check: it returns an empty string while the process runs, and
    the error message once it has exited. It is called after a failed poll, at most once per
    `exit_check_interval_s` because it may need SSH, and always before a timeout is reported.
    A callable `timeout_message` is evaluated at the timeout. `is_ready` is polled at least once.
    """
    clock = clock or Clock()
    started_ms = checked_ms = clock.now_ms()
    while not is_ready():
        timed_out = clock.now_ms() - started_ms >= timeout_s * 1000
        if timed_out or clock.now_ms() - checked_ms >= exit_check_interval_s * 1000:
            if message := describe_exit():
                raise error(message)
            checked_ms = clock.now_ms()
        if timed_out:
            raise error(timeout_message() if callable(timeout_message) else timeout_message)
        clock.sleep(poll_interval_s)
