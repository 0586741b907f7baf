"""The account of outages has each outage once, with only the cause that was recorded."""

from dataclasses import replace

import msgspec
import pytest
from msgspec import structs

from deploy.operations.outage_model import OutageAccount, RecordedFault
from deploy.operations.outage_repairs import LIVE_DEMO
from deploy.operations.outage_text import tell
from deploy.operations.outage_times import Stall
from deploy.operations.outages import account_for
from node.ledger.commands import Service
from node.ledger.services import WORDINGS
from tests.deploy.operations.invented_events import SITES, command, event, site_loss, takeover

START = [event(-5000, "a1", "serving"), event(-4000, "a1", "in-sync", mode="in sync")]


def account_of(*events, sites=SITES, **options):
    return account_for([*START, *events], sites, 0, 100_000, **options)


def story_of(account):
    return " ".join(paragraph.en for paragraph in tell(account))


def still_unserved(at_ms, since_ms, source="cw", **facts):
    """Return a coordinator's report of a lost site a, whose failover only `facts` hold up."""
    usual = {"site": "a", "silent": "a1 a2 a3", "has_etcd": 1, "standby": "ready"}
    usual |= {"failover_mode": "automatic", "votes": 2, "votes_needed": 2, "for_ms": 1000}
    usual |= {"outage_ms": at_ms - since_ms, "patience_ms": 400}
    return event(at_ms, source, "still-unserved", **(usual | facts))


def list_obstacles(outage):
    return {each.obstacle: each.for_ms for each in outage.obstacles}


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
    assert "a1 (the leader) went down" in story_of(account)
    assert "a3" not in story_of(account)


def test_second_site_loss_names_the_cooldown_and_the_time_in_one_site():
    account = account_of(
        command(1000, "kill", "e1, a1, a2, a3, ca"),
        *site_loss(1000, 1700, "a1", "b1"),
        event(11_700, "b1", "in-sync", mode="in sync"),
        command(15_000, "kill", "e2, b1, b2, b3, cb"),
        still_unserved(17_500, 15_000, site="b", silent="b1 b2 b3", is_cooling_down=1),
        *site_loss(15_000, 32_000, "b1", "a2"),
    )
    assert [(each.faults[0].site, each.site, list_obstacles(each)) for each in account.outages] == [
        ("a", "b", {}),
        ("b", "a", {"cooldown": 16_500}),
    ]
    assert account.one_site_ms == 10_000 + 68_000
    assert "For 16.5 s, nothing failed over because the cooldown" in story_of(account)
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


@pytest.mark.parametrize(
    ("reason", "facts", "transfer", "is_planned"),
    [
        ([], {}, "requested", True),
        ([event(990, "a1", "stopping")], {}, "shutdown", True),
        ([], {"cause": "slow"}, "slow", False),
        ([event(990, "a1", "acquirer", unlinked="jcb")], {}, "no-acquirer-link", False),
    ],
)
def test_handover_is_told_with_the_leaders_reason(reason, facts, transfer, is_planned):
    handover = event(1000, "a1", "handover", to="a2", **facts)
    account = account_of(*reason, handover, event(1050, "a2", "serving"))
    assert [(each.transfer, each.is_planned) for each in account.outages] == [
        (transfer, is_planned)
    ]
    assert "record" not in story_of(account)


@pytest.mark.parametrize(("is_refused", "trouble"), [(1, "exited"), (0, "silent")])
def test_followers_tell_how_a_leader_failed_if_the_other_site_took_over(is_refused, trouble):
    lost = event(1500, "a2", "leader-lost", previous="a1", for_ms=500, is_refused=is_refused)
    (outage,) = account_of(lost, *site_loss(1000, 9000, "a1", "b1", silent="a1")).outages
    assert [(each.trouble, each.nodes) for each in outage.failed] == [(trouble, ("a1",))]


@pytest.mark.parametrize(("stopped_ms", "trouble"), [(990, "shut-down"), (-60_000, "silent")])
def test_followers_that_were_told_to_stop_are_not_said_to_have_crashed(stopped_ms, trouble):
    stopping = [event(stopped_ms, node, "stopping") for node in ("a2", "a3")]
    lost = event(1500, "a1", "quorum-lost", silent="a2 a3", for_ms=500)
    (outage,) = account_of(*stopping, lost, event(4000, "a1", "quorum-back")).outages
    assert [(each.trouble, each.nodes) for each in outage.failed] == [(trouble, ("a2", "a3"))]
    assert not outage.is_planned


def test_rolling_restart_of_a_site_with_no_node_to_spare_is_planned():
    account = account_of(
        event(990, "a2", "stopping", is_leader=0),
        event(1500, "a1", "quorum-lost", silent="a2", for_ms=500),
        event(1550, "a1", "quorum-back"),
        event(1900, "a1", "stopping", is_leader=1),
        event(1910, "a1", "handover", to="a2"),
        event(2500, "a2", "serving"),
    )
    assert [each.is_planned for each in account.outages] == [True]
    assert "were told to shut down" in story_of(account)


def test_crash_of_a_leader_that_lacked_a_link_is_not_blamed_on_the_link():
    unlinked = event(1000, "a1", "acquirer", unlinked="jcb")
    (outage,) = account_of(unlinked, *takeover(9000, "a1", "a2", 80)).outages
    assert [(each.trouble, each.nodes) for each in outage.failed] == [("exited", ("a1",))]


@pytest.mark.parametrize(
    ("reason", "told"),
    [
        (event(1000, "a1", "disk-hang"), "the disk of a1 (the leader) hung"),
        (event(1000, "a1", "halted", cause="disk-full"), "halted itself (disk-full)"),
        (event(1000, "a1", "follower", resigned="etcd refused"), "stepped down (etcd refused)"),
        (event(1000, "a1", "follower", "etcd: nobody"), "could not renew its lease"),
        (event(5000, "a1", "stood-still", for_ms=4000), "a1 (the leader) stood still"),
    ],
)
def test_each_reason_for_which_a_leader_gives_up_is_named(reason, told):
    account = account_of(reason, *takeover(1200, "a1", "a2", 200, "leader key expired"))
    assert told in story_of(account)
    assert tell(account)[0].ja.count("a1") == 2


def test_slow_leader_is_told_with_what_was_slow():
    events = [event(900, "a1", "alarm", cause="disk")]
    events += [event(1000, "a1", "handover", to="a2", cause="slow"), event(1050, "a2", "serving")]
    assert "the disk of a1 (the leader) was slow" in story_of(account_of(*events))


def test_cooldown_that_ran_out_while_etcd_was_away_is_no_obstacle():
    (outage,) = account_of(
        still_unserved(3000, 1000, silent="a1", has_etcd=0, is_cooling_down=1),
        event(15_900, "cw", "etcd-back", for_ms=17_000),
        *takeover(16_000, "a1", "a3", 15_000),
        event(16_300, "cw", "served"),
    ).outages
    assert list(list_obstacles(outage)) == ["no-etcd"]
    assert [part.nodes for part in outage.failed] == [("a1",)]


def test_pause_is_named_with_its_reason_while_the_outage_lasts():
    account = account_of(
        event(-100, "sato@ops", "failover-paused", "switch upgrade"),
        still_unserved(3500, 1000, is_paused=1),
    )
    assert [each.ended_ms for each in account.outages] == [None]
    assert "automatic failover was paused (sato@ops: switch upgrade)" in story_of(account)


@pytest.mark.parametrize(("has_evicted", "downtimes_ms"), [(False, [None]), (True, [500])])
def test_lone_coordinator_without_etcd_proves_an_outage_unless_its_site_was_evicted(
    has_evicted, downtimes_ms
):
    events = [still_unserved(2500, 1000, "cb", has_etcd=0)]
    if has_evicted:
        events.append(event(1500, "a1", "quorum-lost", silent="b1 b2 b3", for_ms=500))
        events += [event(1500, "a1", "set-change", evicted=3), event(1500, "a1", "quorum-back")]
    assert [each.downtime_ms for each in account_of(*events).outages] == downtimes_ms


def stall(from_ms, to_ms):
    return Stall(from_ms, to_ms, to_ms - from_ms)


def test_eviction_through_which_some_payments_got_is_one_outage_that_names_the_node():
    eviction = event(5900, "a1", "set-change", evicted=1, evicted_nodes="b2", was_awaited=1)
    account = account_of(eviction, stalls=[stall(5000, 5300), stall(5310, 5600), stall(5620, 5950)])
    assert [(each.stalls, each.downtime_ms) for each in account.outages] == [(3, 330)]
    assert "b2 stopped responding. Payments stopped 3 times within 0.9 s" in story_of(account)


def test_fault_explains_the_long_stall_that_follows_some_short_ones():
    stalls = [stall(3000, 3400), stall(3900, 4300), stall(4800, 9000)]
    (outage,) = account_of(event(9000, "a1", "stood-still", for_ms=4200), stalls=stalls).outages
    assert [part.trouble for part in outage.failed] == ["stood-still"]


def test_short_stalls_after_a_long_one_do_not_prolong_it():
    aftermath = [stall(at_ms, at_ms + 400) for at_ms in range(9100, 15_000, 500)]
    (outage,) = account_of(stalls=[stall(5000, 9000), *aftermath]).outages
    assert (outage.ended_ms, outage.downtime_ms) == (10_000, 4000)


def test_leader_that_is_replaced_after_it_waited_for_the_standby_is_not_blamed():
    events = [event(1500, "a1", "quorum-lost", silent="b1 b2 b3", for_ms=500)]
    events += [event(8000, "a1", "quorum-back")]
    events += takeover(9500, "a1", "a2", 5000, "heartbeat timeout")
    account = account_of(*events, stalls=[stall(1000, 8000), stall(9490, 9520)])
    assert [[part.site for part in each.failed] for each in account.outages] == [["b"], ["b"]]


def test_node_that_the_leader_did_not_need_is_not_blamed_for_a_stall():
    eviction = event(5500, "a1", "set-change", evicted=1, evicted_nodes="b2", was_awaited=0)
    limit = RecordedFault(100, "busy", ("a1",))
    events = command(5000, "kill", "b2"), eviction
    (outage,) = account_of(*events, injected=[limit], stalls=[stall(5000, 6700)]).outages
    assert (outage.faults, outage.failed) == ((limit,), ())


@pytest.mark.parametrize(("for_ms", "outages"), [(999, 0), (1000, 1)])
def test_stall_without_a_cause_is_an_outage_from_a_second_on(for_ms, outages):
    assert len(account_of(stalls=[stall(5000, 5000 + for_ms)]).outages) == outages


def test_longest_stall_is_told_beside_a_quicker_failover():
    stalls = [stall(1000, 1210), stall(5000, 5400), stall(8000, 8300)]
    account = account_of(*takeover(1200, "a1", "a2", 200), stalls=stalls)
    assert [each.downtime_ms for each in account.outages] == [210, 400]


def test_payments_end_an_outage_whose_end_no_event_records():
    events = [command(1000, "freeze", "a1")]
    assert account_of(*events).outages[0].ended_ms is None
    (outage,) = account_of(*events, stalls=[stall(1000, 5000)]).outages
    assert (outage.ended_ms, outage.leader, outage.faults[0].action) == (5000, "a1", "freeze")


@pytest.mark.parametrize(("nodes", "outages"), [(["a1"], 0), (["a1", "a2"], 1)])
def test_database_outage_needs_two_nodes_and_blames_neither(nodes, outages):
    events = [event(-900, node, "serving") for node in ("a1", "a2")]
    events += [event(1000, node, "database") for node in nodes] + [event(4000, "a1", "serving")]
    account = account_for(events, (), 0, 10_000)
    assert [each.downtime_ms for each in account.outages] == [3000] * outages
    assert ("could not write to the database" in story_of(account)) == bool(outages)


def test_account_that_release_0_9_stored_is_still_told():
    outage = {"began_ms": 1000, "ended_ms": 9000, "downtime_ms": 8000.0, "wait_ms": 5500}
    outage |= {"previous_leader": "a1", "leader": "b1", "previous_site": "a", "site": "b"}
    outage |= {"symptom": "unreachable", "wait": "cooldown"}
    story = story_of(msgspec.convert({"outages": [outage]}, OutageAccount))
    assert "site a became unreachable" in story
    assert "5.5 s was the cooldown" in story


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
        event(1090, "a1", "stopping"),
        event(1100, "a1", "handover", to="a2"),
        event(1120, "a2", "serving"),
        *site_loss(1800, 2400, "a2", "b1"),
    )
    assert [[fault.site for fault in each.faults] for each in account.outages] == [["a"], ["a"]]


@pytest.mark.parametrize(("order", "causes"), [("a1, a2", 1), ("a2, a1", 0)])
def test_restart_explains_the_next_handover_only_if_that_leader_was_still_due(order, causes):
    account = account_of(
        command(1000, "restart", order),
        *([event(1050, "a2", "restarted", for_ms=40)] if order.startswith("a2") else []),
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


def test_loss_of_a_site_is_told_without_the_earlier_loss_of_one_of_its_nodes():
    first = command(1000, "kill", "a1"), *takeover(1200, "a1", "a2", 200)
    second = command(4000, "kill", "e1, a2, a3, ca"), *site_loss(4000, 4700, "a2", "b1")
    crash, loss, *_ = (paragraph.en for paragraph in tell(account_of(*first, *second)))
    assert "killed a1 (the leader)." in crash
    assert ", an operator killed all of site a (the active site)." in loss
    assert "a1" not in loss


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


@pytest.mark.parametrize(
    ("serving_ms", "waited"),
    [(101_000, stall(99_000, 101_020)), (-20, stall(0, 320))],
    ids=["after the load", "before the load"],
)
def test_takeover_just_outside_the_load_ends_the_outage_within_it(serving_ms, waited):
    (outage,) = account_of(*takeover(serving_ms, "a1", "a2", 2000), stalls=[waited]).outages
    assert (outage.previous_leader, outage.leader) == ("a1", "a2")


def test_stall_that_nothing_explains_does_not_blame_the_leader():
    story = story_of(account_of(stalls=[stall(5000, 9000)]))
    assert story.startswith("At 5.0 s, the system stopped answering.")


def test_hang_soon_after_a_handover_is_not_told_as_planned():
    events = [event(1000, "a1", "handover", to="a2"), event(1050, "a2", "serving")]
    events.append(event(4500, "a2", "stood-still", for_ms=3000))
    for stalls in (None, [stall(1000, 1060), stall(1500, 4520)]):
        handover, hang = account_of(*events, stalls=stalls).outages
        assert (handover.is_planned, hang.is_planned) == (True, False)
        assert [part.nodes for part in hang.failed] == [("a2",)]


def test_outage_without_an_end_does_not_get_the_downtime_of_the_one_before():
    account = account_of(*takeover(1200, "a1", "a2", 200), command(1800, "kill", "a2, a3"))
    assert [(each.downtime_ms, each.leader) for each in account.outages] == [
        (200, "a2"),
        (None, ""),
    ]


def test_node_that_lost_the_database_long_ago_does_not_date_a_later_outage():
    events = [event(-900, node, "serving") for node in ("a1", "a2")]
    events += [event(1000, "a1", "database"), event(90_000, "a2", "database")]
    (outage,) = account_for([*events, event(93_000, "a2", "serving")], (), 0, 100_000).outages
    assert (outage.began_ms, outage.downtime_ms) == (90_000, 3000)


def test_standby_whose_clock_is_ahead_does_not_turn_its_eviction_into_an_endless_outage():
    events = [event(1500, "a1", "quorum-lost", silent="b1 b2 b3", for_ms=500)]
    events += [event(1520, "a1", "set-change", evicted=3), event(1530, "a1", "quorum-back")]
    events += [event(2200, node, "leader-lost", previous="a1", for_ms=510) for node in ("b1", "b2")]
    assert [each.ended_ms for each in account_of(*events).outages] == [1530]


def test_followers_that_hear_their_leader_again_leave_no_outage_open():
    events = [event(1500, node, "leader-lost", previous="a1", for_ms=510) for node in ("b1", "b2")]
    events += [event(1540, node, "leader-back") for node in ("b1", "b2")]
    assert account_of(*events).outages == ()
    (crash,) = account_of(*events, *takeover(60_200, "a1", "a2", 200)).outages
    assert crash.downtime_ms == 200
