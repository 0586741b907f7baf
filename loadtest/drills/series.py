"""Runs drills one after another, for `compare`, `review`, `mutants --drills` and `--repeat`.

A run either returns a result or is "not run". Ctrl-C always ends the series.
"""

from collections.abc import Callable, Iterable, Iterator


class DrillNotRun(Exception):
    """A drill run produced no verdict. The message says why; `error` is the original exception."""

    def __init__(self, reason: str | Exception) -> None:
        super().__init__(str(reason) or type(reason).__name__)
        self.error = reason if isinstance(reason, Exception) else self


def attempt[Job, Result](run: Callable[[Job], Result], job: Job) -> Result | DrillNotRun:
    """Run one drill job, and return its result or its error as `DrillNotRun`.

    Errors are not raised, because the other jobs have clusters of their own.
    """
    try:
        return run(job)
    except DrillNotRun as problem:
        return problem
    except Exception as problem:
        return DrillNotRun(problem)


def run_series[Job, Result](
    jobs: Iterable[Job], run: Callable[[Job], Result]
) -> Iterator[tuple[Job, Result | DrillNotRun]]:
    """Run drill jobs one after another, and yield each job with its result.

    The next job is taken only when the caller continues, so the caller can save a result, queue a
    retry or stop.
    """
    for job in jobs:
        yield job, attempt(run, job)
