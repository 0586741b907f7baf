"""A drill's own pause is no downtime, but an outage on both sides of it is."""

import pytest

from loadtest.client.history import PAUSE_MARK, Mark, Result, gathered
from loadtest.evidence.metrics import measure
from tests.loadtest.evidence.test_metrics import request


@pytest.mark.parametrize(
    ("refused_ms", "downtime_ms"),
    [(range(0), 10), (range(2_950, 3_000), 60), (range(2_000, 8_000), 2_010)],
)
def test_pause_adds_nothing_to_the_refusals_around_it(refused_ms, downtime_ms):
    lines = [Mark("load began", 0), Mark("arrivals stopped", 10_000)]
    lines += [Mark(PAUSE_MARK, 3_000), Mark("ChangeRate(times=1.0)", 7_000)]
    for due_ms in (*range(0, 3_000, 50), *range(7_000, 10_000, 50)):
        lines += request(due_ms, due_ms + 10, Result.REFUSED if due_ms in refused_ms else Result.OK)
    assert measure(gathered(lines)).longest_gap_ms == downtime_ms
