"""The comparison behind every threshold."""

import math

import pytest

from loadtest.evidence.thresholds import is_at_least, is_at_most


@pytest.mark.parametrize(
    ("value", "at_most", "at_least"),
    [
        (4, True, False),
        (5, True, True),
        (6, False, True),
        (None, False, False),
        (math.nan, False, False),
    ],
)
def test_threshold_checks_accept_an_equal_value_and_fail_without_data(value, at_most, at_least):
    """ "At most" and "at least" limits accept a value at the limit, and fail a missing value."""
    assert (is_at_most(value, 5), is_at_least(value, 5)) == (at_most, at_least)
