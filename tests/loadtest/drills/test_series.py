"""The loop that runs several drills."""

import pytest

from loadtest.drills.series import DrillNotRun, run_series


def test_drill_series_continues_after_a_run_raises():
    results = dict(run_series([1, 0, 2], lambda divisor: 2 // divisor))
    assert (results[1], results[2]) == (2, 1)
    assert isinstance(results[0], DrillNotRun)
    assert isinstance(results[0].error, ZeroDivisionError)


def test_drill_series_starts_no_run_after_the_caller_stops():
    started = []
    next(run_series([1, 2], started.append))
    assert started == [1]


def test_drill_series_ends_on_ctrl_c():
    def interrupt(job):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(run_series([1, 2], interrupt))
