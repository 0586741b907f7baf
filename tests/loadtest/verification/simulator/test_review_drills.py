"""A review measures outages instead of limiting them, so no default check may fail its drills."""

import pytest

from deploy.topology import find
from loadtest.evidence.ruling import Ruling
from loadtest.review.scenarios import LEADER, SITE, drill_of
from tests.loadtest.verification.simulator.drill import play_drill


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("name", "scenario", "has_timeouts"),
    [("renewed-3node", LEADER, False), ("one-site-3node", SITE, True)],
    ids=["a failover", "an outage until the repair"],
)
def test_review_drill_passes_whatever_its_downtime(tmp_path, name, scenario, has_timeouts):
    verdict, _ = play_drill(drill_of([scenario], name, find(name), 25), seed=1, keep=tmp_path)
    assert verdict.ruling is Ruling.PASS, verdict.rows
    assert (verdict.figures.failed > 0) == has_timeouts
