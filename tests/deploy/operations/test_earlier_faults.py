"""An outage is told without an earlier fault only if a later loss of its site includes it."""

from deploy.operations.outage_model import RecordedFault
from deploy.operations.outage_text import tell
from deploy.operations.outage_times import Stall
from deploy.operations.outages import account_for
from tests.deploy.operations.invented_events import SITES, command, event, site_loss, takeover

START = [event(-5000, "a1", "serving"), event(-4000, "a1", "in-sync", mode="in sync")]


def tell_outage(opening, *events, **options):
    account = account_for([*START, *events], SITES, 0, 100_000, **options)
    (paragraph,) = (each.en for each in tell(account) if each.en.startswith(opening))
    return paragraph


def test_slow_disks_in_a_whole_site_do_not_hide_that_its_nodes_were_killed():
    """At a low rate, the first payment that waits arrives seconds after the kills."""
    nodes = ("a1", "a2", "a3")
    slow_disks = RecordedFault(at_ms=1000, action="slow-disk", processes=nodes)
    kills = [RecordedFault(at_ms=10_000, action="kill", processes=(name,)) for name in nodes]
    story = tell_outage(
        "At 12.5 s",
        *site_loss(10_000, 14_000, "a1", "b1"),
        injected=[slow_disks, *kills],
        stalls=[Stall(from_ms=12_500, to_ms=14_000, downtime_ms=1500)],
    )
    assert "killed" in story


def test_old_loss_of_a_site_does_not_hide_the_kill_of_a_node_that_had_come_back():
    """The site's fault stays in force for a3 alone. Without a2, a1 has no successor in its site."""
    story = tell_outage(
        "At 40.0 s",
        command(1000, "kill", "e1, a1, a2, a3, ca"),
        *site_loss(1000, 1700, "a1", "b1"),
        command(5000, "restart", "e1, a1, a2, ca"),
        event(9000, "sato@ops", "switch-asked"),
        event(9100, "b1", "switch", to="a1"),
        *takeover(9250, "b1", "a1", 165, "leader key expired"),
        command(30_000, "kill", "a2"),
        command(40_000, "kill", "a1"),
        *site_loss(40_000, 40_700, "a1", "b1"),
    )
    assert "killed a2 (earlier, at 30.0 s)" in story
