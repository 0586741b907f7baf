"""When the last site may take over, what it says first, and what it lists as lost (X7)."""

import json
from dataclasses import replace

import pytest

from coordinator.configuration import ReplicaId, SwitchRefused
from coordinator.election.transactions import input_from_change, state_from_listing
from coordinator.keyvalue import Changed, KeyValue, Listing
from coordinator.records import Keys, LastSiteRecord
from coordinator.superseded import REVISION_JUMP
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, EtcdRecords
from deploy.clusters.etcd_health import Health
from deploy.clusters.node_client import node_status
from deploy.local import etcd
from deploy.operations import last_site_etcd
from deploy.operations.last_site import (
    LastSiteTakeover,
    check_alone,
    describe_lost_quorum,
    describe_risk,
)
from deploy.operations.last_site_rules import (
    choose_newest_logs,
    known_configurations,
    lost_lines,
)
from deploy.topology import find
from kessai_wire import control_pb2
from kessai_wire.control_pb2 import FenceReply

TOPOLOGY = find("renewed-3node")
SITE_B = "b1 b2 b3 e2"


def node(name, **fields):
    """The status of a follower that last saw both sites in sync."""
    usual = {
        "role": "follower",
        "cluster_id": "c",
        "active_site": "a",
        "copies_min": 2,
        "log_format": 9,
        "last_index": 40,
        "in_sync": ["a1/d", "a2/d", "a3/d"],
        "standby_in_sync": ["b1/d", "b2/d", "b3/d"],
    }
    return node_status(
        control_pb2.NodeStatus(node=name, disk_id="d", site=name[0], **usual | fields)
    )


def cluster_status(answering, *, has_quorum=False, **nodes):
    names = answering.split()
    statuses = {
        each.name: node(each.name) if each.name in names else None for each in TOPOLOGY.nodes
    }
    records = EtcdRecords(None, 0, None, (), ()) if has_quorum else None
    checks = {each.name: Health("no leader", each.name in names) for each in TOPOLOGY.etcd}
    return ClusterStatus(TOPOLOGY, statuses | nodes, records).with_etcd_health(checks)


def after_earlier_run(**found):
    """Site b with an etcd of its own."""
    return replace(cluster_status(SITE_B), records=EtcdRecords(None, 0, None, (), (), **found))


@pytest.mark.parametrize(
    "status",
    [
        cluster_status(SITE_B),
        cluster_status("b1 b2"),  # its etcd member was restarted, and so answers nothing
        after_earlier_run(awaits_configuration=True),
        after_earlier_run(left_out=frozenset(["e1", "e3"])),
    ],
)
def test_site_that_is_alone_may_take_over(status):
    assert {"b1", "b2"} <= {each.node for each in check_alone(status, "b")}


@pytest.mark.parametrize(
    ("status", "named"),
    [
        (cluster_status(f"{SITE_B} a3"), "a3"),
        (cluster_status(f"{SITE_B} e3"), "e3"),
        (cluster_status(f"{SITE_B} e1"), "e1"),
        (replace(cluster_status(SITE_B), refusals={"a2": "a wrong certificate"}), "a2"),
        (cluster_status(f"{SITE_B} e3", has_quorum=True), "quorum: use"),
        (cluster_status(SITE_B, has_quorum=True), "quorum: use"),  # only this host is cut off
        (after_earlier_run(left_out=frozenset(["e3"])), "quorum: use"),
        (cluster_status(SITE_B, b1=node("b1", role="leader", serving=True)), "b1 serves"),
    ],
)
def test_X7_takeover_is_refused_while_anything_outside_the_site_answers(status, named):
    with pytest.raises(SwitchRefused, match=named):
        check_alone(status, "b")


@pytest.mark.parametrize(
    "status",
    [cluster_status(""), cluster_status("b1"), cluster_status("b1", b2=node("b2", role="halted"))],
)
def test_takeover_is_refused_without_enough_working_nodes(status):
    with pytest.raises(SwitchRefused, match="copies_min"):
        check_alone(status, "b")


def test_site_with_only_empty_nodes_does_not_take_over():
    empty = {name: node(name, last_index=0) for name in ("b1", "b2")}
    assert check_alone(cluster_status(SITE_B, **empty), "b")
    with pytest.raises(SwitchRefused, match="empty"):
        check_alone(cluster_status("e2", **empty), "b")


def test_lost_quorum_names_the_way_out_only_if_payments_have_stopped():
    assert "--to b --last-site" in describe_lost_quorum(cluster_status(SITE_B), "b")
    serving = cluster_status("e1", a1=node("a1", role="leader", serving=True))
    assert "e2, e3" in describe_lost_quorum(serving, "b")
    assert "--last-site" not in describe_lost_quorum(serving, "b")
    assert describe_lost_quorum(cluster_status(f"{SITE_B} e3"), "b") == ""


@pytest.mark.parametrize(
    ("nodes", "warning"),
    [
        ([node("b1"), node("b2")], "may have been evicted"),
        ([node("b1"), node("b2", standby_in_sync=[], configuration_revision=9)], "NOT in sync"),
        ([node("b1", active_site=""), node("b2", active_site="")], "does not know"),
        ([node("b1"), replace(node("b2"), disk_id="new")], "too few"),
    ],
)
def test_preview_never_promises_that_nothing_is_lost(nodes, warning):
    first, second = describe_risk(nodes, known_configurations(nodes, "ab"), "b", "a")
    assert "index 40" in first
    assert warning in second


class RecordingCluster:
    """Shows these statuses in turn, and records what is stopped and started."""

    topology = TOPOLOGY

    def __init__(self, *statuses):
        self.view = iter(statuses).__next__
        self.running = set(TOPOLOGY.programs)

    def stop(self, names, grace_s=10):
        self.running -= set(names)

    def start(self, names, wait_s=60):
        self.running |= set(names)


@pytest.fixture
def take_over(tmp_path):
    def run(cluster, confirmed="ab"):
        LastSiteTakeover(
            cluster,
            "b",
            "me",
            lambda _, site: site in confirmed,
            tmp_path / "etcdutl",
            tmp_path,
            print,
        ).run()

    return run


@pytest.mark.parametrize(
    ("confirmed", "afterwards", "named"),
    [
        ("a", SITE_B, "not confirmed"),
        ("b", SITE_B, "site a is off"),
        ("ab", f"{SITE_B} a1", "a1"),
        ("ab", "b1 b2 e2", "b3"),
    ],
)
def test_nothing_is_stopped_without_both_answers_or_after_a_change_while_asking(
    take_over, confirmed, afterwards, named
):
    cluster = RecordingCluster(cluster_status(SITE_B), cluster_status(afterwards))
    with pytest.raises(SwitchRefused, match=named):
        take_over(cluster, confirmed)
    assert cluster.running == set(TOPOLOGY.programs)


def test_interrupted_takeover_leaves_the_nodes_running(take_over, monkeypatch):
    def interrupt(cluster, member, *rest):
        raise KeyboardInterrupt

    monkeypatch.setattr(last_site_etcd, "restart_alone", interrupt)
    cluster = RecordingCluster(cluster_status(SITE_B), cluster_status(SITE_B))
    with pytest.raises(KeyboardInterrupt):
        take_over(cluster)
    assert cluster.running == {"b1", "b2", "b3", "e2", "ca", "cb", "cw"}


@pytest.mark.parametrize(
    ("database", "named"), [(b"", "etcd-restored"), (b"/kessai/renewed/", "etcdutl")]
)
def test_missing_or_damaged_etcd_data_is_reported_before_it_is_replaced(tmp_path, database, named):
    cluster = RecordingCluster()  # it has no `replace_disk`
    cluster.read_etcd_database = lambda member: database
    etcdutl = etcd.admin_tool("etcdutl").find()
    with pytest.raises(ClusterError, match=named):
        last_site_etcd.restart_alone(cluster, TOPOLOGY.etcd[1], etcdutl, tmp_path)


def test_X7_only_replicas_with_the_newest_log_continue():
    """Entry 41 may be acknowledged, if b3 has it too. Alone, b2 could be elected without it."""
    replies = {
        name: FenceReply(disk_id="d", last_epoch=7, last_index=last_index, commit_index=40)
        for name, last_index in (("b1", 41), ("b2", 40))
    }
    chosen = choose_newest_logs(replies, frozenset())
    assert (chosen.survivors, chosen.index) == ({ReplicaId("b1", "d")}, 41)
    with pytest.raises(SwitchRefused, match="discarded"):
        choose_newest_logs(replies, frozenset(ReplicaId(name, "d") for name in replies))


def test_loss_list_has_each_payment_once_and_none_that_the_last_site_kept():
    def lines(kind="record", **indexes):
        return [json.dumps({"kind": kind, "key": k, "index": i}) for k, i in indexes.items()]

    record = LastSiteRecord("b", "", 0, frozenset(), commit_index=40, last_index=41)
    kept = lines(both=41, retried=42)
    leader = lines(both=41, retried=42, lost=43)
    follower = lines(both=41) + lines("possible", lost=43, unanswered=44)
    expected = lines(retried=42, lost=43) + lines("possible", unanswered=44)
    assert list(lost_lines(record, kept, [leader, follower])) == expected
    assert list(lost_lines(record, kept, [follower, leader])) == expected


@pytest.mark.parametrize(
    ("created", "is_used"),
    [(7, False), (REVISION_JUMP + 7, True)],
    ids=["before the takeover", "after it, and decades ago"],
)
def test_X7_configuration_counts_only_if_it_was_created_in_this_etcd(created, is_used):
    keys, now = Keys("c"), REVISION_JUMP + 10**11
    value = known_configurations([node("b1")], "ab")[0].configuration.to_json()
    pair = KeyValue(keys.configuration, value, now, create_revision=created)
    assert bool(state_from_listing(keys, Listing(now, (pair,))).configuration) == is_used
    assert bool(input_from_change(keys, Changed(pair.key, value, now, created))) == is_used
