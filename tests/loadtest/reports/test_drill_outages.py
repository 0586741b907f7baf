"""A drill's outages are explained by the faults that it injected."""

import pytest

from deploy.operations.outage_text import DRILL, tell
from deploy.topology import DEFAULT, load
from loadtest.evidence.events import Entry
from loadtest.reports.drill_outages import account_for_drill
from loadtest.reports.model import Span
from tests.deploy.operations.invented_events import event, site_loss


def story_of(steps, events):
    logged = [Entry(each.at_ms, each.kind, facts=each.facts, node=each.source) for each in events]
    account = account_for_drill(logged, steps, load(DEFAULT), 1000, 20_000)
    return [paragraph.en for paragraph in tell(account, actor=DRILL)]


@pytest.mark.parametrize(
    ("step", "cause"),
    [
        (Span(4000, 9000, "kill", "site:a"), "the drill killed all of site a"),
        (Span(4000, 9000, "cut", "between-sites"), '"cut" into between-sites'),
        (Span(2000, 3000, "cut", "between-sites"), "do not record the cause"),
        (Span(4000, 9000, "kill", "b3"), "do not record the cause"),
        (Span(4000, 4000, "rate", "50"), "do not record the cause"),
    ],
)
def test_only_a_fault_that_was_in_force_on_the_leader_or_its_links_is_a_cause(step, cause):
    events = [event(0, "a1", "serving"), *site_loss(4000, 4700, "a1", "b1")]
    assert cause in story_of([step], events)[0]


def test_drill_without_logs_has_no_story():
    assert story_of([Span(4000, 9000, "kill", "site:a")], []) == []
