"""The account of outages has each outage once, with only the cause that was recorded."""

from dataclasses import replace

import pytest
from msgspec import structs

from deploy.operations.outage_model import RecordedFault
from deploy.operations.outage_repairs import LIVE_DEMO
from deploy.operations.outage_text import tell
from deploy.operations.outages import account_for
from node.ledger.commands import Service
from node.ledger.services import WORDINGS
from tests.deploy.operations.invented_events import SITES, command, event, site_loss, takeover

START = [event(-5000, "a1", "serving"), event(-4000, "a1", "in-sync", mode="in sync")]


def account_of(*events, sites=SITES, **options):
    return account_for([*START, *events], sites, 0, 100_000, **options)


def story_of(account):
    return " ".join(paragraph.en for paragraph in tell(account))


def test_no_events_give_an_empty_account():
    account = account_for([], SITES, 0, 100_000)
    assert (account.outages, account.one_site_ms, tell(account)) == ((), 0, [])


def test_loss_of_a_follower_is_no_outage():
    assert tell(account_of(command(1000, "kill", "a2"))) == []


def test_two_close_outages_each_have_their_own_cause():
    account = account_of(
        command(1000, "kill", "a1"),
        *takeover(1200, "a1", "a2", 200),
        command(2000, "restart", "a1"),
        command(8000, "freeze", "a2"),
        *takeover(9650, "a2", "a3", 1650, "heartbeat timeout"),
    )
    assert [
        (each.began_ms, each.downtime_ms, each.previous_leader, each.leader, each.faults[0].action)
        for each in account.outages
    ] == [(1000, 200, "a1", "a2", "kill"), (8000, 1650, "a2", "a3", "freeze")]
    assert [each.name for each in account.leaders] == ["a1", "a2", "a3"]


def test_fault_of_another_node_is_not_taken_for_the_cause():
    account = account_of(command(900, "kill", "a3"), *takeover(1200, "a1", "a2", 200))
    assert account.outages[0].faults == ()
    assert "do not record the cause" in story_of(account)


def test_second_site_loss_names_the_cooldown_and_the_time_in_one_site():
    account = account_of(
        command(1000, "kill", "e1, a1, a2, a3, ca"),
        *site_loss(1000, 1700, "a1", "b1"),
        event(11_700, "b1", "in-sync", mode="in sync"),
        command(15_000, "kill", "e2, b1, b2, b3, cb"),
        *site_loss(15_000, 32_000, "b1", "a2", cooldown_ms=16_500),
    )
    assert [
        (each.faults[0].site, each.site, each.wait, each.wait_ms) for each in account.outages
    ] == [("a", "b", "", 0), ("b", "a", "cooldown", 16_500)]
    assert account.one_site_ms == 10_000 + 68_000
    assert "16.5 s was the cooldown" in story_of(account)
    assert all(paragraph.ja != paragraph.en for paragraph in tell(account))


@pytest.mark.parametrize(("is_restarted", "site"), [(False, "a"), (True, "")])
def test_kill_of_all_that_still_runs_in_a_site_is_the_loss_of_that_site(is_restarted, site):
    events = [command(100, "kill", "a3"), command(1000, "kill", "e1, a1, a2, ca")]
    if is_restarted:
        events.append(command(200, "restart", "a3"))
    (outage,) = account_of(*events, *site_loss(1000, 1700, "a1", "b1")).outages
    assert outage.faults[-1].site == site


def test_switchover_is_planned_even_if_another_node_wins_the_election():
    (outage,) = account_of(
        event(900, "sato@ops", "switch-asked"),
        event(1000, "a1", "switch", to="b1"),
        *takeover(1150, "a1", "b2", 165, "leader key expired"),
    ).outages
    assert (outage.transfer, outage.downtime_ms, outage.site) == ("requested", 150, "b")


@pytest.mark.parametrize(("facts", "transfer"), [({"cause": "slow"}, "slow"), ({}, "unexplained")])
def test_handover_without_a_request_is_not_blamed_on_an_operator(facts, transfer):
    handover = event(1000, "a1", "handover", to="a2", **facts)
    assert account_of(handover, event(1050, "a2", "serving")).outages[0].transfer == transfer


def test_outage_that_has_not_ended_has_no_downtime():
    account = account_of(command(1000, "kill", "a1, a2"))
    (outage,) = account.outages
    assert (outage.began_ms, outage.ended_ms, outage.downtime_ms) == (1000, None, None)
    assert "No leader had taken over" in story_of(account)


def test_frozen_leader_that_continues_ends_its_outage():
    events = command(1000, "freeze", "a1"), event(4000, "sato@ops", "started", "a1")
    (outage,) = account_of(*events).outages
    assert (outage.leader, outage.downtime_ms) == ("a1", 3000)


@pytest.mark.parametrize(("coordinators", "outages"), [(["cb"], 0), (["cb", "cw"], 1)])
def test_one_coordinator_that_is_cut_off_proves_no_outage(coordinators, outages):
    reports = [event(2000, name, "unserved", site="a", outage_ms=400) for name in coordinators]
    ends = [event(5000, name, "served") for name in coordinators]
    assert len(account_of(*reports, *ends).outages) == outages


def test_outage_before_the_range_is_left_out():
    assert account_of(*takeover(-1000, "a1", "a2", 200)).outages == ()


def test_leader_whose_takeover_is_no_longer_in_the_events_is_known_from_the_start():
    account = account_for([command(1000, "kill", "a1")], SITES, 0, 5000, leader="a1")
    assert account.outages[0].previous_leader == "a1"


@pytest.mark.parametrize(("repaired_ms", "causes"), [(500, 0), (3000, 1)])
def test_fault_of_a_drill_is_a_cause_only_until_its_repair(repaired_ms, causes):
    fault = RecordedFault(100, "isolate", ("a1",), repaired_ms=repaired_ms)
    (outage,) = account_of(*takeover(1200, "a1", "a2", 200), injected=[fault]).outages
    assert len(outage.faults) == causes


def test_failover_to_a_reduced_standby_names_the_services_that_it_lacks():
    sites = SITES[0], replace(SITES[1], missing_services=("E_MONEY", "POINT"))
    story = story_of(account_of(*site_loss(1000, 1700, "a1", "b1"), sites=sites))
    assert f"{WORDINGS[Service.E_MONEY].name}, {WORDINGS[Service.POINT].name}." in story


def test_graceful_stop_of_a_site_explains_each_leader_that_it_reaches():
    account = account_of(
        command(1000, "stop", "ca, a1, a3, a2, e1"),
        event(1100, "a1", "handover", to="a2"),
        event(1120, "a2", "serving"),
        *site_loss(1800, 2400, "a2", "b1"),
    )
    assert [[fault.site for fault in each.faults] for each in account.outages] == [["a"], ["a"]]


@pytest.mark.parametrize(("order", "causes"), [("a1, a2", 1), ("a2, a1", 0)])
def test_restart_explains_the_next_handover_only_if_that_leader_was_still_due(order, causes):
    account = account_of(
        command(1000, "restart", order),
        *(event(1100, "a1", "handover", to="a2"), event(1120, "a2", "serving")),
        *(event(5000, "a2", "handover", to="a1"), event(5020, "a1", "serving")),
    )
    assert [len(each.faults) for each in account.outages] == [1, causes]


@pytest.mark.parametrize(
    "events",
    [
        [command(1000, "kill", "a3"), *site_loss(60_000, 60_700, "a1", "b1")],
        [command(1000, "restart", "a2, a1"), *takeover(60_200, "a1", "a2", 200)],
        [command(20_000, "stop", "a1, a2, a3"), *site_loss(1000, 30_000, "a1", "b1")],
        [command(20_000, "restart", "a1, a2, a3"), *takeover(22_000, "a1", "a2", 21_000)],
    ],
    ids=["old loss of a follower", "abandoned restart", "fencing", "repair"],
)
def test_command_long_before_or_after_a_power_cut_is_not_its_cause(events):
    (outage,) = account_of(*events).outages
    assert outage.faults == ()


def test_followers_that_are_lost_in_turn_are_both_causes():
    kills = command(1000, "kill", "a2"), command(60_000, "kill", "a3")
    (outage,) = account_of(*kills, *site_loss(60_100, 66_000, "a1", "b1")).outages
    assert len(outage.faults) == 2


def test_slow_leader_is_not_explained_by_an_abandoned_restart():
    handover = event(60_000, "a1", "handover", to="a2", cause="slow")
    account = account_of(command(1000, "restart", "a1"), handover, event(60_050, "a2", "serving"))
    assert "because it was slow" in story_of(account)


def test_command_on_both_sites_is_not_told_as_the_loss_of_one():
    everything = "e1, e2, a1, a2, a3, b1, b2, b3, ca, cb"
    story = story_of(account_of(command(1000, "kill", everything)))
    assert "killed e1, e2, a1 (the leader), a2, a3, b1, b2, b3, ca, cb." in story


def test_old_vote_of_a_coordinator_that_is_cut_off_says_nothing_of_a_leaders_crash():
    vote = event(6000, "cb", "unserved", site="a", outage_ms=5000, patience_ms=5000)
    (outage,) = account_of(vote, *takeover(60_200, "a1", "a2", 200)).outages
    assert (outage.began_ms, outage.wait) == (60_000, "")


def test_outage_begins_when_the_second_coordinator_loses_the_site():
    cut_off = event(1400, "cb", "unserved", site="a", outage_ms=400)
    second = event(60_400, "cw", "unserved", site="a", outage_ms=400)
    (outage,) = account_of(cut_off, second, event(63_000, "cw", "served")).outages
    assert (outage.began_ms, outage.downtime_ms) == (60_000, 3000)


def test_site_whose_clock_is_ahead_does_not_make_two_outages_of_one():
    events = [
        structs.replace(each, at_ms=each.at_ms + 2000) if each.source == "b1" else each
        for each in site_loss(1000, 1700, "a1", "b1")
    ]
    assert [each.leader for each in account_of(*events).outages] == ["b1"]


def test_handover_that_is_dated_after_its_takeover_does_not_explain_the_next_crash():
    late = event(1000, "a2", "serving"), event(1500, "a1", "handover", to="a2")
    assert account_of(*late, *takeover(5200, "a2", "a3", 200)).outages[1].transfer == ""


def test_failover_that_was_proposed_and_then_resumed_is_automatic():
    proposal = event(1500, "cw", "switch-proposed")
    assert account_of(proposal, *site_loss(1000, 9000, "a1", "b1")).outages[0].wait == ""


@pytest.mark.parametrize("facts", [{"took_ms": 200}, {"previous": "a1", "took_ms": "soon"}])
def test_malformed_facts_leave_the_outage_unexplained(facts):
    votes = [event(1100, name, "unserved", site="a", outage_ms="?") for name in ("cb", "cw")]
    events = *votes, event(1200, "a2", "serving"), event(1201, "a2", "failover", **facts)
    assert [(each.leader, each.symptom) for each in account_of(*events).outages] == [("a2", "")]


@pytest.mark.parametrize("up_ms", [5000, 60_000])
def test_stop_of_everything_is_over_once_the_cluster_is_up_again(up_ms):
    account = account_of(
        command(1000, "stop", "a1, a2, a3"),
        event(1100, "a1", "handover", to="a2"),
        event(up_ms, "a2", "serving"),
        event(up_ms + 200, "sato@ops", "started", "a1, a2, a3"),
    )
    assert [each.ended_ms for each in account.outages] == [up_ms]


@pytest.mark.parametrize(
    ("targets", "told"),
    [("a1", "killed a1 (the leader)."), ("a3, a1", "killed a3, a1 (the leader).")],
)
def test_story_says_which_victim_was_the_leader(targets, told):
    assert told in story_of(
        account_of(command(1000, "kill", targets), *takeover(1200, "a1", "a2", 200))
    )


def switchover(at_ms, previous, leader):
    return [
        event(at_ms - 100, "sato@ops", "switch-asked"),
        event(at_ms, previous, "switch", to=leader),
        event(at_ms + 60, leader, "serving"),
    ]


def test_switchover_is_told_as_planned_and_as_a_failback_only_after_a_failover():
    alone = story_of(account_of(*switchover(9000, "a1", "b1")))
    assert "began a planned switchover to site b." in alone
    back = story_of(account_of(*site_loss(1000, 1700, "a1", "b1"), *switchover(9000, "b1", "a1")))
    assert "began a planned switchover back to site a (a failback)." in back
    assert "Of these 2 outages, 1 was planned." in back


def test_repairs_are_told_in_order_between_the_outages():
    site_a = "e1, a1, a2, a3, ca"
    account = account_of(
        command(1000, "kill", site_a),
        *site_loss(1000, 1700, "a1", "b1"),
        command(5000, "restart", site_a),
        command(6000, "restart", "a2"),  # it was running
        command(8000, "freeze", "b1"),
        *takeover(8200, "b1", "b2", 200),
        event(9000, LIVE_DEMO, "started", "b1"),
    )
    _, restart, _, ending, *_ = (paragraph.en for paragraph in tell(account))
    assert restart == "At 5.0 s, an operator brought back all of site a."
    assert ending.startswith("At 9.0 s, the live demo ended and brought back b1, which had not")


def test_restart_that_begins_an_outage_or_follows_the_range_is_no_repair():
    events = command(1000, "restart", "a1"), *takeover(1200, "a1", "a2", 200)
    late = command(2000, "kill", "a2"), *takeover(2200, "a2", "a3", 200)
    assert account_of(*events, *late, command(200_000, "restart", "a2")).repairs == ()
