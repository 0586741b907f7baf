"""Splits a test's cases between the default run and `./kessai soak`."""

import pytest


def soak_except(cases, *default):
    """Parameters for `parametrize`, all marked `soak` except those in `default`."""
    cases = list(cases)
    assert all(each in cases for each in default)
    return [
        pytest.param(
            *(each if isinstance(each, tuple) else (each,)),
            marks=() if each in default else pytest.mark.soak,
        )
        for each in cases
    ]
