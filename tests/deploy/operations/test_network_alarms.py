"""Network alarms name the faulty part, and admit what they cannot tell."""

import random
from dataclasses import replace

import msgspec
import pytest

from coordinator.records import NodeObservation, NodeRecord, Reach
from deploy.cli import view
from deploy.clusters.etcd_health import Health
from deploy.clusters.link_status import AcquirerStatus, LinkStatus
from deploy.operations.alarms import alarms, faults
from deploy.operations.alarms.network_faults import locate_faults
from tests.deploy.operations.test_status import (
    LEGACY,
    ONE,
    TWO,
    both,
    cluster,
    legacy,
    report,
    seen,
)

DOWN = {"state": "unreachable"}
LOSSY = {"sent_segments": 100, "lost_segments": 20}


def linked(fault=DOWN, hits=lambda *_: False, *, statuses=None, topology=TWO, paths=(0, 1, 2)):
    """A cluster in which each connection that `hits(source, peer, path)` has `fault`."""
    statuses = statuses or both()

    def links_of(name):
        return tuple(
            LinkStatus(peer, path, **(fault if hits(name, peer, path) else {}))
            for peer in statuses
            for path in paths
            if peer != name
        )

    nodes = {name: each and replace(each, links=links_of(name)) for name, each in statuses.items()}
    return seen(nodes, topology=topology)


def raised(status):
    return [(each.kind, each.about) for each in alarms(status)]


def crosses(source, peer, path):
    return source[0] != peer[0]


PARTS = {
    "a-b": crosses,
    "a": lambda source, peer, path: "a" in (source[0], peer[0]),
    "b2": lambda source, peer, path: "b2" in (source, peer),
    "b/switch-2": lambda source, peer, path: path == 2 and "b" in (source[0], peer[0]),
    "a/switch-1": lambda source, peer, path: path < 2 and "a" in (source[0], peer[0]),
    "a-b/switch-1": lambda source, peer, path: path == 1 and source[0] != peer[0],
    "a3/switch-1": lambda source, peer, path: path == 1 and "a3" in (source, peer),
    "a1-b": lambda source, peer, path: "a1" in (source, peer) and source[0] != peer[0],
    "a1-b3": lambda source, peer, path: {source, peer} == {"a1", "b3"},
}


@pytest.mark.parametrize(("fault", "kind"), [(DOWN, "link-down"), (LOSSY, "link-lossy")])
@pytest.mark.parametrize("part", PARTS)
def test_alarm_names_the_part_that_all_faulty_connections_cross(part, fault, kind):
    status = linked(fault, PARTS[part])
    assert raised(status) == [(kind, part)]
    assert not faults(status)  # `status --wait` and a rolling restart go on


def test_link_that_lost_packets_before_it_failed_is_down():
    assert raised(linked(DOWN | LOSSY, crosses)) == [("link-down", "a-b")]


@pytest.mark.parametrize(("lost", "part"), [(2, "a2"), (0, "a2-a")])
def test_idle_connections_clear_a_part_only_if_they_lose_nothing(lost, part):
    idle = linked({"sent_segments": 20, "lost_segments": lost}, lambda *link: "a2" in link)
    busy = linked(LOSSY, lambda *link: "a2" in link and not {"b1", "b2"}.intersection(link))
    status = replace(idle, statuses=idle.statuses | {"a2": busy.statuses["a2"]})
    assert raised(status)[0] == ("link-lossy", part)


def test_two_faults_at_once_are_both_named():
    status = linked(DOWN, lambda *link: PARTS["b2"](*link) or PARTS["a3/switch-1"](*link))
    assert raised(status) == [("link-down", "b2"), ("link-down", "a3/switch-1")]


def test_every_faulty_pair_is_explained_exactly_once():
    rng = random.Random(1)
    for share in (0.02, 0.1, 0.3, 0.6, 0.9):
        status = linked(DOWN, lambda *_, share=share: rng.random() < share, paths=(1, 2))
        faulty = {
            (*sorted((name, link.peer)), link.path)
            for name, node in status.statuses.items()
            for link in node.links
            if link.state != "up"
        }
        explained = [pair for fault in locate_faults(status) for pair in fault.measurements]
        assert sorted(explained) == sorted(faulty)


def test_firewall_that_blocks_new_connections_in_one_direction_is_a_one_way_link():
    (alarm,) = alarms(linked(DOWN, lambda source, peer, path: source[0] + peer[0] == "ba"))
    assert (alarm.kind, alarm.about) == ("link-one-way", "a-b")
    assert "b1, b2, b3 cannot connect to a1, a2, a3" in alarm.sentence


def test_parts_that_carry_the_same_connections_are_all_named():
    first, *_ = alarms(linked(DOWN, crosses, statuses=legacy(), topology=LEGACY, paths=(0,)))
    assert all(each in first.sentence for each in ("sites a and b", "of b1", "cannot tell"))


@pytest.mark.parametrize(
    "fault",
    [
        {},
        {"state": "connecting"},
        {"state": "rejected"},
        {"sent_segments": 20, "lost_segments": 2},
        {"sent_segments": 10_000, "lost_segments": 99},
        {"round_trip_ms": 50},
    ],
)
def test_weak_evidence_blames_no_link(fault):
    assert raised(linked(fault, crosses)) == []


def test_link_is_slow_only_if_every_round_trip_far_exceeds_the_expected_one():
    slow = {"round_trip_ms": 200}
    status = linked(slow, crosses)
    assert raised(status) == [("link-slow", "a-b")]
    assert raised(replace(status, topology=msgspec.structs.replace(TWO, rtt_ms=75))) == []
    fast = tuple(replace(link, round_trip_ms=8) for link in status.statuses["b3"].links)
    statuses = {**status.statuses, "b3": replace(status.statuses["b3"], links=fast)}
    assert raised(replace(status, statuses=statuses)) == []


@pytest.mark.parametrize(
    ("state", "says"),
    [
        ("up", "cut off from this host"),
        ("silent", "hung"),
        ("refused", "not running"),
        ("unreachable", "cannot tell"),
    ],
)
def test_unreachable_node_blames_no_link_and_says_what_its_peers_know(state, says):
    statuses = cluster() | {"a3": None}
    status = linked({"state": state}, lambda *link: "a3" in link, statuses=statuses, topology=ONE)
    (alarm,) = faults(status)
    assert raised(status) == [("node-unreachable", "a3"), ("no-redundancy", "")]
    assert says in alarm.sentence


@pytest.mark.parametrize(
    ("replies", "relayed", "is_raised"), [(100, 45, True), (100, 33, False), (4, 2, False)]
)
def test_leader_is_unreachable_if_nearly_all_of_enough_payments_are_relayed(
    replies, relayed, is_raised
):
    statuses = both(recent_replies=replies)
    for name in ("a2", "b1"):
        statuses[name] = replace(statuses[name], recent_relayed=relayed)
    assert raised(seen(statuses)) == [("leader-relayed", "a1")] * is_raised


@pytest.mark.parametrize(("late", "is_raised"), [(20, True), (19, False)])
def test_acquirer_is_late_from_a_tenth_of_its_payments(late, is_raised):
    link = AcquirerStatus("cards", recent_payments=200, recent_late=late)
    assert (("acquirer-late", "cards") in raised(seen(both(acquirers=(link,))))) is is_raised


def test_running_node_without_a_record_in_etcd_is_cut_off_from_it():
    def raised_without(*absent):
        status = linked()
        nodes = tuple(
            NodeRecord(name, "", "", "", "", 0, "") for name in both() if name not in absent
        )
        return raised(replace(status, records=replace(status.records, nodes=nodes)))

    assert raised_without() == []
    assert raised_without("a2") == [("cut-off-from-etcd", "a2")]
    assert raised_without("b1", "b2", "b3") == [("cut-off-from-etcd", "b")]


@pytest.mark.parametrize(("state", "role"), [("refused", "stopped"), ("silent", "unreachable")])
def test_status_table_calls_a_node_stopped_only_if_its_port_is_closed(state, role):
    statuses = cluster() | {"a3": None}
    status = linked({"state": state}, lambda *link: "a3" in link, statuses=statuses, topology=ONE)
    assert str(list(view.table(status).columns[2].cells)[-1]) == role


@pytest.mark.parametrize(
    ("check", "link", "kind", "is_unsure"),
    [
        (Health("timed out", responds=True), {}, "etcd-member-cut-off", True),
        (Health("timed out"), LOSSY, "etcd-member-cut-off", True),
        (Health("timed out"), {}, "etcd-member-down", True),
        (Health("Connection refused"), LOSSY, "etcd-member-down", False),
    ],
)
def test_etcd_member_is_not_called_down_if_the_network_can_explain_it(check, link, kind, is_unsure):
    checks = {"e1": Health(), "e2": check, "e3": Health()}
    *_, alarm, consequence = alarms(linked(link, crosses).with_etcd_health(checks))
    assert consequence.kind == "no-automatic-failover"
    assert (alarm.kind, alarm.about, "cannot tell" in alarm.sentence) == (kind, "e2", is_unsure)


def test_outage_alarm_doubts_itself_if_a_coordinator_sees_the_leader_serve():
    witness = report("witness", nodes=(NodeObservation("a1", "a", Reach.SERVES, 9000),))
    first, *_ = alarms(seen(dict.fromkeys(both()), reports=(witness,)))
    assert first.kind == "unavailable"
    assert "this host cannot reach a1" in first.sentence
    assert "restore" not in first.sentence


@pytest.mark.parametrize(
    ("changed", "is_raised"),
    [({"evictions": 2}, False), ({"evictions": 3}, True), ({"held_out": True}, True)],
)
def test_running_replica_is_unstable_after_three_evictions_or_while_held_out(changed, is_raised):
    statuses = both()
    *others, last = statuses["a1"].peers
    statuses["a1"] = replace(statuses["a1"], peers=(*others, replace(last, **changed)))
    assert raised(seen(statuses)) == [("replica-unstable", "b3")] * is_raised
    assert raised(seen(statuses | {"b3": None})) == [("node-unreachable", "b3")]
