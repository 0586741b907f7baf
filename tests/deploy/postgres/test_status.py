"""Status, alarms, the console and drill roles of a PostgreSQL cluster."""

import json
from dataclasses import replace
from unittest.mock import MagicMock

import msgspec
import pytest

from deploy.cli import status_json, view
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.database import PatroniMember, WalSender
from deploy.clusters.node_client import leader_of, node_status
from deploy.local.postgres.cluster import PatroniCluster, PostgresCluster
from deploy.local.postgres.roles import with_database_roles
from deploy.operations.alarms import alarms, faults
from deploy.operations.alarms.database import NODE_REPORTED
from deploy.operations.rolling_restart import restart_order
from deploy.topology import find
from deploy.topology.postgres import Postgres
from deploy.web.charts import TrafficHistory
from deploy.web.console import page
from deploy.web.observer import ConsoleSnapshot
from kessai_wire.control_pb2 import DatabaseAlarm, NodeStatus

TOPOLOGY = find("postgres-two-sites")
NAMES = [node.name for node in TOPOLOGY.nodes]
SENDERS = (*(WalSender(name, "streaming") for name in NAMES[2:5]), WalSender("b3", "catchup"))
MEMBERS = dict.fromkeys(NAMES, PatroniMember("running", "replica", 2, "streaming")) | {
    "a2": PatroniMember("running", "primary", 2, replication=SENDERS)
}


def cluster(**changes):
    """A cluster whose primary is a2, with `changes` to the status of every node."""
    fields = {"serving": True, "database_standbys": ["a1", "a3", "b1"], "settled": 1} | changes
    fields |= {"role": "writer", "copies_min": 2, "database_primary": "127.0.0.1:7702"}
    statuses = {n: node_status(NodeStatus(node=n, site=n[0], **fields)) for n in NAMES}
    return ClusterStatus(TOPOLOGY, statuses, at_ms=1, patroni=MEMBERS)


def with_a1(status):
    return replace(cluster(), statuses=cluster().statuses | {"a1": status})


UNSAFE = cluster(serving=False, reason="unsafe setting fsync = off")
OWN_DATABASE = replace(
    cluster(),
    topology=msgspec.structs.replace(TOPOLOGY, postgres=Postgres("service=x")),
    patroni={},
)


@pytest.mark.parametrize(
    ("status", "codes", "level"),
    [
        (cluster(), [], "good"),
        (OWN_DATABASE, [], "good"),
        (UNSAFE, ["database-unavailable"], "bad"),
        (with_a1(None), ["node-unreachable"], "amber"),
        (with_a1(UNSAFE.statuses["a1"]), ["database-unreachable"], "amber"),
        (cluster(database_standbys=["a1", "a3"]), ["database-degraded"], "amber"),
        (replace(cluster(), patroni=MEMBERS | {"b3": None}), ["database-server-down"], "amber"),
        (cluster(index_used=0.8), ["database-index-low"], "good"),
        (replace(cluster(), etcd_problem="timeout"), ["etcd-unavailable"], "amber"),
        (replace(OWN_DATABASE, etcd_problem="timeout"), ["revocation-unavailable"], "amber"),
    ],
)
def test_database_status_determines_the_alarms_and_the_console_severity(status, codes, level):
    """Each PostgreSQL health state gives the expected alarm codes and web console severity."""
    assert [each.kind for each in alarms(status)] == codes
    assert page(ConsoleSnapshot(status), TrafficHistory())["answer"]["level"] == level


@pytest.mark.parametrize("code", NODE_REPORTED)
def test_database_alarm_that_every_node_reports_is_raised_once(code):
    reported = [DatabaseAlarm(code=each, message="cause") for each in (code, "of-a-later-release")]
    status = cluster(database_alarms=reported)
    assert [(each.kind, each.sentence) for each in alarms(status)] == [(code, "cause")]
    assert not faults(status), "a rolling restart must remain possible"
    assert "cause" in status_json.document(status).decode()


def test_postgres_cluster_status_shows_the_database_primary_instead_of_a_leader():
    assert "5 of 6 nodes serve, PostgreSQL primary a2" in view.headline(with_a1(None))
    document = json.loads(status_json.document(OWN_DATABASE))
    assert (document["leader"], document["database"]["primary"]) == (None, "127.0.0.1:7702")
    assert view.health(UNSAFE) == "down"
    assert "fsync" in alarms(UNSAFE)[0].sentence


def test_console_request_rate_sums_all_nodes_without_double_counting():
    history = TrafficHistory()
    for _ in range(2):
        history.add_entries([(9, 1500, 2)], "a1")
        history.add_entries([(8, 1400, 3)], "a2")
    assert history.rate(2000) == 5


def test_rolling_restart_handles_the_host_of_the_postgres_primary_last():
    assert restart_order(cluster(), NAMES) == ["b1", "b2", "b3", "a1", "a3", "a2"]


def test_drills_treat_the_postgres_primary_with_the_newest_timeline_as_the_leader():
    """If two PostgreSQL servers claim to be primary, fault tests take the newer as leader."""
    deposed = {"a1": PatroniMember("running", "primary", 1)}
    leader = leader_of(with_database_roles(TOPOLOGY, cluster().statuses, MEMBERS | deposed))
    assert (leader.node, leader.epoch, leader.settled) == ("a2", 2, 6)
    assert leader.counted == ("a2/", "a3/", "b1/", "b2/")
    degraded = cluster(database_standbys=["a3"]).statuses
    assert not leader_of(with_database_roles(TOPOLOGY, degraded, MEMBERS)).standby_in_sync
    assert leader_of(with_database_roles(TOPOLOGY, cluster().statuses, deposed)) is None
    assert leader_of(with_database_roles(TOPOLOGY, UNSAFE.statuses, MEMBERS)) is None


@pytest.mark.parametrize("last", ["", "Patroni: timed out"])
def test_a_switchover_waits_until_patroni_has_registered_the_standby(monkeypatch, last):
    """A PostgreSQL switchover retries until Patroni lists the target as a synchronous standby."""
    replies = iter(["Patroni: candidate name does not match with sync_standby", last])
    monkeypatch.setattr("deploy.clusters.database.switchover", lambda *_: next(replies))
    local = MagicMock(topology=TOPOLOGY, wait=lambda done, *_: any(done() for _ in range(5)))
    local._database_status.side_effect = [
        MagicMock(synchronous=each) for each in (["a2"], [], ["a3"])
    ]
    reply = PatroniCluster.switch_site(local, "a1", "a")
    assert (reply.started, reply.reason, reply.target) == (not last, last, "a3")


@pytest.mark.soak(ci=True)
def test_up_reports_once_why_it_waits_for_an_external_database(tmp_path):
    said = []
    local = PostgresCluster(OWN_DATABASE.topology, tmp_path, report=said.append)
    local._poll_statuses = MagicMock(side_effect=[UNSAFE.statuses] * 2 + [cluster().statuses])
    local._await_serving(60)
    assert said == ["waiting up to 60 s: unsafe setting fsync = off"]


@pytest.mark.parametrize("owned", [False, True])
@pytest.mark.parametrize("recorded", [False, True])
def test_start_waits_until_patroni_could_promote_a_standby(tmp_path, monkeypatch, owned, recorded):
    said, unrecorded = [], MEMBERS["a3"]
    polls = [None, unrecorded, msgspec.structs.replace(unrecorded, sync_standby=recorded)]
    monkeypatch.setattr(
        "deploy.clusters.database.member_status", lambda *_: polls.pop(0) if polls else unrecorded
    )
    local = PatroniCluster(find("postgres-3node"), tmp_path, report=said.append)
    local._owned = owned
    local._poll_statuses = lambda _: cluster().statuses
    local._database_status = lambda: MagicMock(synchronous=["a3"])
    local.wait = lambda done, *_: any(done() for _ in range(5))
    local._await_servers = lambda *args: local.wait(args[-1]) or said.append("timed out")
    local._await_serving(60)
    assert not polls
    problem = "timed out" if owned else "standbys that Patroni can promote: 0, instead of 1"
    assert said == ([] if recorded else [problem])


def test_postgres_standby_is_not_labelled_asynchronous_while_no_node_serves():
    """Without a serving node, a standby's replication mode is unknown and is not shown."""
    assert cluster().database.role_of("a3") == "sync standby"
    assert UNSAFE.database.role_of("a3") == "standby"


def test_up_leaves_patroni_running_for_the_import_of_an_embedded_ledger(tmp_path):
    """With a ledger still to import, `kessai up` keeps PostgreSQL running and names the command."""
    said = []
    cluster = PatroniCluster(find("postgres-3node"), tmp_path, report=said.append)
    (cluster._folder.data("a2") / "disk").mkdir(parents=True)
    cluster._await_serving(0)
    assert "kessai database import" in said[-1]


@pytest.mark.parametrize(
    ("lost", "start"), [(["b1", "b2", "b3"], "no node of site b"), (["b1"], "degraded")]
)
def test_degraded_database_names_a_lost_site_first(lost, start):
    status = cluster(database_standbys=["a1", "a3"])
    status = replace(status, statuses=status.statuses | dict.fromkeys(lost))
    (alarm,) = (each for each in alarms(status) if each.kind == "database-degraded")
    assert alarm.sentence.startswith(start)
