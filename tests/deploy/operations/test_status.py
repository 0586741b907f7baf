"""The output of `kessai status`, and the alarms that each cluster state raises."""

import asyncio
import json
import socket
from dataclasses import replace
from io import StringIO
from unittest.mock import Mock

import msgspec
import pytest
from rich.console import Console
from rich.table import Table

from coordinator.configuration import Configuration, ReplicaId
from coordinator.keyvalue import EtcdRequestError
from coordinator.records import NodeObservation, Reach, ReportRecord
from deploy.cli import status_json, view
from deploy.clusters import ClusterError, cluster_status
from deploy.clusters.cluster_status import ClusterStatus, EtcdRecords
from deploy.clusters.etcd_health import Health
from deploy.clusters.node_client import NodeStatus, PeerStatus, is_in_sync, leader_of
from deploy.operations.alarms import alarms as raised_by
from deploy.operations.alarms import faults
from deploy.operations.rolling_restart import restart_order
from deploy.topology import DEFAULT, FOLDER, Topology, load
from loadtest.runs.watch import replication_gaps
from node.ledger.windows import Window
from tests.compatibility.command_line import kessai
from tests.coordinator.monitor.test_failover_policy import report as what_is_seen_from
from tests.deploy import small
from tests.deploy.small import status

ONE = load(FOLDER / "one-site-3node.toml")
TWO = load(DEFAULT)
LEGACY = load(FOLDER / "legacy-2node.toml")
NOW_MS = 1_000_000


def alarms(sight: ClusterStatus) -> list[str]:
    return [each.sentence for each in raised_by(sight)]


def cluster() -> dict[str, NodeStatus | None]:
    return {"a1": status("a1", "leader"), "a2": status("a2"), "a3": status("a3")}


def both(**changed: object) -> dict[str, NodeStatus | None]:
    """Two sites, all in sync; `changed` in what the leader says."""
    leader = status(
        "a1",
        "leader",
        standby_in_sync=("b1/db1", "b2/db2", "b3/db3"),
        mode="in sync",
        peers=tuple(
            PeerStatus(name, f"d{name}", True, 0, 3, name[0], "streaming")
            for name in ("a2", "a3", "b1", "b2", "b3")
        ),
        **changed,
    )
    others = {name: status(name) for name in ("a2", "a3", "b1", "b2", "b3")}
    return {"a1": leader, **others}


def report(place: str, **changed: object) -> ReportRecord:
    """A report of half a second ago."""
    made = what_is_seen_from(place, revision=3)
    usual = {"at_ms": NOW_MS - 500, "nodes": (), "says": "site a needs no failover"}
    return msgspec.structs.replace(made, **(usual | changed))


def seen(
    statuses: dict[str, NodeStatus | None],
    *,
    topology: Topology = TWO,
    reports: tuple[ReportRecord, ...] = tuple(map(report, ("a", "b", "witness"))),
    configuration: Configuration | None = None,
    etcd: tuple[bool, bool, bool] = (True, True, True),
) -> ClusterStatus:
    records = EtcdRecords(configuration, 3, None, (), reports)
    return ClusterStatus(
        topology, statuses, records, dict(zip(("e1", "e2", "e3"), etcd, strict=True)), "", NOW_MS
    )


BEHIND = PeerStatus("a3", "da3", True, 1000, 3)


@pytest.mark.parametrize(
    ("changed", "raised"),
    [
        ({}, []),
        (
            {"a1": status("a1", "campaigning", reason="etcd does not answer")},
            ["payments unavailable: etcd does not answer"],
        ),
        (
            {"a1": status("a1", "leader", in_sync=("a1/da1", "a2/da2")), "a3": None},
            [
                "a3 is unreachable, and is not in sync",
                "one more failure stops payments: 2 in sync, copies_min 2",
            ],
        ),
        ({"a1": status("a1", "leader", peers=(BEHIND,))}, ["a3 is 1000 entries behind"]),
        (
            {"a2": status("a2", "halted", reason="disk full")},
            [
                "a2 has halted: disk full",
                "one more failure stops payments: 2 in sync, copies_min 2",
            ],
        ),
        (
            {"a3": status("a3", cluster_id="c2")},
            ["nodes of different clusters: c1, c2"],
        ),
    ],
)
def test_each_fault_of_a_single_site_cluster_raises_its_alarm(
    changed: dict[str, NodeStatus | None], raised: list[str]
) -> None:
    assert alarms(seen({**cluster(), **changed}, topology=ONE)) == raised


def test_replaced_disk_is_not_in_sync_while_the_old_disk_is_a_member() -> None:
    """A node with a new disk is shown as out of sync while the in-sync set names its old disk."""
    current = seen({**cluster(), "a3": status("a3", disk_id="new")}, topology=ONE)
    assert [(each.kind, each.about) for each in faults(current)] == [("not-in-sync", "a3")]
    assert [name for name in cluster() if is_in_sync(current.statuses, name)] == ["a1", "a2"]
    assert view._member(current, "a3/da3") != "a3"
    assert view._member(current, "a2/da2") == "a2"


@pytest.mark.parametrize(("disk_id", "in_sync"), [("da3", True), ("", True), ("new", False)])
def test_node_is_not_in_sync_if_the_leader_sees_a_different_disk_id(disk_id, in_sync) -> None:
    """A node is out of sync if its disk is not the one recorded in the in-sync replica set."""
    leader = status("a1", "leader", peers=(PeerStatus("a3", disk_id, True, 0, 3),))
    assert ("a3" in leader.in_sync_nodes) is in_sync
    assert replication_gaps(leader, ONE) == ("" if in_sync else "a3 in sync")


def text(part: Table) -> list[list[str]]:
    """The rows of a table in words, without its head."""
    out = StringIO()
    Console(file=out, width=160).print(part)
    return [line.split() for line in out.getvalue().splitlines()[1:]]


def test_reported_leader_is_the_serving_node_with_the_highest_epoch() -> None:
    """If two nodes claim leadership, status picks the newer term; a non-serving one is ignored."""
    assert leader_of({**cluster(), "a1": status("a1", "leader", serving=False)}) is None
    leader = leader_of({**cluster(), "a2": status("a2", "leader", epoch=6)})
    assert leader is not None
    assert leader.node == "a2"


def test_status_of_a_healthy_two_site_cluster_lists_sites_nodes_and_coordinators() -> None:
    sight = seen(both())
    assert alarms(sight) == []
    assert (
        view.headline(sight) == "renewed: payments are served; a1 leads epoch 5 in site a, in sync"
    )
    assert text(view.sites(sight)) == [
        ["a", "active", "serving", "3", "of", "3", "a1", "a2", "a3"],
        ["b", "standby", "in", "sync", "3", "of", "3", "b1", "b2", "b3"],
    ]
    rows = text(view.table(sight))
    assert [row[0] for row in rows] == ["a1", "a2", "a3", "b1", "b2", "b3"]
    assert rows[5] == ["b3", "b", "follower", "5", "yes", "90", "90", "0", "streaming", "1"]
    assert text(view.coordinators(sight))[2] == (
        [
            "cw",
            "witness",
            "0.5",
            "s",
            "ago",
            "automatic",
            "e:1",
            "site",
            "a",
            "needs",
            "no",
            "failover",
        ]
    )


def test_text_status_omits_disk_ids_and_json_status_keeps_them() -> None:
    change = f"evict b1/{'0a' * 16} b2/{'1b' * 16} (configuration 108)"
    sight = seen(both(last_set_change=change))
    assert list(view.reasons(sight)) == ["last membership change  evict b1 b2 (configuration 108)"]
    found = json.loads(status_json.document(sight))
    assert (found["nodes"]["a1"]["last_set_change"], found["mode"]) == (change, "in sync")
    assert found["nodes"]["b3"]["disk_id"] == "db3"
    assert found["coordinators"][2]["report"]["place"] == "witness"
    assert found["etcd"] == {"e1": True, "e2": True, "e3": True}


def test_out_of_sync_standby_site_raises_degraded_alarms() -> None:
    statuses = both(last_set_change="site b dropped: silent for 1500 ms")
    assert statuses["a1"] is not None
    statuses["a1"] = replace(statuses["a1"], standby_in_sync=(), mode="degraded")
    statuses["b1"] = None
    far = PeerStatus("b1", "db1", False, 4_748, 34_000, "b", "probing")
    statuses["a1"] = replace(statuses["a1"], peers=(far, *statuses["a1"].peers[3:]))
    statuses["b2"] = status("b2", snapshot="takes in a snapshot at 80: 40 of 120 MB")
    sight = seen(statuses)
    assert alarms(sight) == [
        "degraded: standby site b is not in sync, new payments are stored only in site a "
        "(site b dropped: silent for 1500 ms)",
        "b1 is unreachable (no heartbeat for 34 s), and is not in sync",
        "b2 is not in sync: takes in a snapshot at 80: 40 of 120 MB",
        "b3 is not in sync (streaming)",
    ]
    assert text(view.sites(sight))[1] == ["b", "standby", "not", "in", "sync", "0", "of", "3", "-"]
    assert list(view.reasons(sight)) == [
        "last membership change  site b dropped: silent for 1500 ms"
    ]


def test_redundancy_alarms_state_the_effect_of_one_more_failure() -> None:
    """Alarms about reduced redundancy say what the next failure would cause."""
    statuses = both()
    leader = statuses["a1"]
    assert leader is not None

    def with_sets(active: int, standby: int) -> list[str]:
        changed = replace(
            leader,
            in_sync=leader.in_sync[:active],
            standby_in_sync=leader.standby_in_sync[:standby],
        )
        return [each for each in alarms(seen({**statuses, "a1": changed})) if "not in" not in each]

    assert with_sets(3, 3) == []
    assert with_sets(3, 2) == [
        "one more failure in the standby site disables site failover: 2 in sync there, copies_min 2"
    ]
    assert with_sets(3, 1) == [
        "site failover is impossible: 1 in sync in the standby site, copies_min 2"
    ]
    assert with_sets(2, 3) == []
    assert with_sets(1, 3) == [
        "losing the standby site stops payments: 1 in sync in the active one, copies_min 2"
    ]
    assert with_sets(2, 0) == ["one more failure stops payments: 2 in sync, copies_min 2"]


def test_silent_coordinators_and_failover_proposals_raise_alarms() -> None:
    """Alarms name failover monitors that stopped reporting, and any proposed site switch."""
    reports = (
        report("a", at_ms=NOW_MS - 12_000, proposal="switch to c"),
        report("b", proposal="switch to b: site a has served nobody for 1300 ms"),
    )
    again = report("witness", proposal="switch to b: site a has served nobody for 1200 ms")
    texts = alarms(seen(both(), reports=(*reports, again)))
    assert sum(text.startswith("proposed: ") for text in texts) == 1
    sight = seen(both(), reports=reports)
    assert alarms(sight) == [
        "proposed: switch to b: site a has served nobody for 1300 ms",
        "coordinator ca at a has not reported for 12 s; Kessai cannot tell whether it has stopped "
        "or is cut off from etcd",
        "coordinator cw at witness has not reported: is it running?",
        "automatic site failover is impossible: without site a, 2 coordinators must agree, with 1 "
        "left to vote",
    ]
    assert text(view.coordinators(sight))[2] == ["cw", "witness", "never"]


def test_unreachable_etcd_members_raise_alarms() -> None:
    assert alarms(seen(both(), etcd=(True, False, True))) == [
        "etcd member down: e2; another failure loses quorum and disables failover",
        "automatic site failover is impossible: without site a, etcd would lose its quorum",
    ]
    sight = replace(
        seen(both(), etcd=(False, False, True)), records=None, etcd_problem="no member answers"
    )
    assert alarms(sight) == [
        "etcd is unreachable, so failover is impossible now: no member answers"
    ]
    (alarm,) = alarms(seen(both(), etcd=(False, False, False)))
    assert alarm.endswith("failover is impossible now")


def test_a_full_etcd_is_not_reported_as_members_down():
    full = Health("ALARM NOSPACE")
    sight = seen(both()).with_etcd_health({"e1": full, "e2": Health("refused"), "e3": full})
    # Over its quota, etcd may also reject read-only transactions.
    for each in (sight, replace(sight, records=None, etcd_problem="database space exceeded")):
        first, second = alarms(each)
        assert "is full (NOSPACE) and rejects writes, so failover is impossible now" in first
        assert second == "etcd member down: e2"


def test_discarded_disk_raises_an_alarm_that_advises_the_new_disk_command() -> None:
    """A disk discarded by a forced failover raises an alarm that suggests `kessai new-disk`."""
    configuration = Configuration(
        "c1",
        "b",
        {"a": frozenset(), "b": frozenset([ReplicaId("b1", "db1"), ReplicaId("b2", "db2")])},
        2,
        given_up=frozenset([ReplicaId("a2", "da2")]),
    )
    found = alarms(seen(both(), configuration=configuration))
    assert found == [
        "the data of a2 was discarded by a forced failover: `kessai new-disk a2` archives "
        "it and rejoins the node"
    ]


def test_status_reads_membership_from_etcd_without_a_leader() -> None:
    configuration = Configuration(
        "c1", "b", {"a": frozenset(), "b": frozenset([ReplicaId("b1", "db1")])}, 1
    )
    statuses: dict[str, NodeStatus | None] = dict.fromkeys(("a1", "a2", "a3", "b1", "b2", "b3"))
    sight = seen(statuses, configuration=configuration)
    assert (
        view.headline(sight) == "renewed: PAYMENTS ARE DOWN; no leader, no node responds, degraded"
    )
    assert [(site.role, site.in_sync) for site in sight.sites()] == [
        ("standby", ()),
        ("active", ("b1/db1",)),
    ]
    assert text(view.sites(sight))[1][:3] == ["b", "active", "unavailable"]
    active = {"a": frozenset([ReplicaId("a1", "da1")]), "b": frozenset[ReplicaId]()}
    old = Configuration("c1", "a", active, 1)
    assert seen(dict.fromkeys(statuses), topology=LEGACY, configuration=old).mode == "batches"


def legacy(**changed: object) -> dict[str, NodeStatus | None]:
    """Two active nodes and an asynchronous standby; `changed` overrides the status of a1."""
    b1 = PeerStatus("b1", "db1", True, 1200, 3, "b", "in batches")
    said: dict[str, object] = {"mode": "batches", "copies_min": 1, "peers": (b1,), **changed}
    leader = status("a1", "leader", in_sync=("a1/da1", "a2/da2"), **said)
    return {"a1": leader, "a2": status("a2"), "b1": status("b1")}


def test_status_labels_an_asynchronous_standby_and_its_batch_lag_raises_no_alarm() -> None:
    sight = seen(legacy(), topology=LEGACY)
    assert alarms(sight) == []
    assert alarms(seen({**legacy(), "b1": None}, topology=LEGACY)) == ["b1 is unreachable"]
    b1 = PeerStatus("b1", "db1", True, 1200, 3, "b", "snapshot")
    assert alarms(seen(legacy(peers=(b1,)), topology=LEGACY)) == ["b1 is 1200 entries behind"]
    assert (
        view.headline(sight)
        == "legacy: payments are served; a1 leads epoch 5 in site a, asynchronous standby"
    )
    assert text(view.sites(sight))[1][:7] == ["b", "standby", "a", "batch", "every", "5", "s"]
    assert text(view.table(sight))[2][:5] == ["b1", "b", "follower", "5", "never"]


def test_services_missing_at_the_active_site_raise_an_alarm() -> None:
    """If the active site supports only some payment methods, an alarm lists the refused ones."""
    leader = replace(
        status("b1", "leader"), active_site="b", in_sync=("b1/db1",), copies_min=1, mode="degraded"
    )
    sight = seen({"a1": None, "a2": None, "b1": leader}, topology=LEGACY)
    assert alarms(sight)[:3] == [
        "site b is active and offers CREDIT only; refused: UNIONPAY, J_DEBIT, E_MONEY, POINT, "
        "COUPON, DCC",
        "standby site a is down: neither this host nor any coordinator reaches its nodes",
        "degraded: standby site a is not in sync, new payments are stored only in site b",
    ]


def test_sustained_load_shedding_is_an_alarm_and_past_shedding_is_not():
    """A node rejecting requests from overload raises an alarm; one that recovered does not."""
    assert alarms(seen(both(shed=9, overloaded=True))) == ["a1 is overloaded and is shedding load"]
    assert alarms(seen(both(shed=9))) == []


HEALTHY, DEGRADED, DOWN = seen(both()), seen(both() | {"b3": None}), seen(dict.fromkeys(both()))


@pytest.fixture
def run_status(monkeypatch):
    def run(states, *options, windows=()):
        monkeypatch.setattr("deploy.cli.options.started.default_topology", lambda _: TWO)
        monkeypatch.setattr("deploy.cli.status.fetch_status", Mock(side_effect=states))
        monkeypatch.setattr("deploy.cli.status._fetch_active_windows", lambda _: windows)
        monkeypatch.setattr("deploy.cli.status._POLL_INTERVAL_S", 0)
        return kessai("status", *options)

    return run


@pytest.mark.parametrize(
    ("state", "plain", "check"), [(HEALTHY, 0, 0), (DEGRADED, 0, 1), (DOWN, 1, 2)]
)
def test_status_check_exit_code_distinguishes_healthy_degraded_and_down(
    run_status, state, plain, check
):
    assert run_status([state]).exit_code == plain
    assert run_status([state], "--check").exit_code == check
    assert run_status([state], "--wait", "0").exit_code == check


def test_status_wait_returns_when_the_cluster_has_recovered(run_status):
    result = run_status([DOWN, DEGRADED, HEALTHY], "--wait", "--json")
    assert (result.exit_code, json.loads(result.stdout)["health"]) == (0, "healthy")


def test_status_wait_gives_a_coordinator_limited_time_to_see_the_recovery(run_status, monkeypatch):
    behind = seen(
        both(), reports=(report("a", says="no site can serve"), report("b"), report("witness"))
    )
    monkeypatch.setattr("deploy.cli.status._REPORT_WAIT_S", 60)
    result = run_status([behind, HEALTHY], "--wait")
    assert (result.exit_code, "no site" in result.stdout) == (0, False)
    monkeypatch.setattr("deploy.cli.status._REPORT_WAIT_S", 0)
    assert run_status([behind], "--wait", "--check").exit_code == 0


def test_status_watch_outlasts_an_outage_and_ends_cleanly(run_status):
    states = [DOWN, HEALTHY, KeyboardInterrupt()]
    result = run_status(states, "--watch", "100ms", "--json")
    found = [json.loads(line)["payments"] for line in result.stdout.splitlines()]
    assert (found, result.exit_code, result.stderr) == (["down", "served"], 0, "")
    result = run_status(states, "--watch", "100ms")
    assert (result.stdout.count("renewed: "), result.exit_code) == (2, 0)
    assert "\x1b" not in result.stdout


@pytest.mark.parametrize("option", ["--check", "--wait", "0", "often"])
def test_status_watch_rejects_bad_intervals_and_health_checks(run_status, option):
    result = run_status([], "--watch", option)
    assert (result.exit_code, "--watch" in result.stderr) == (2, True)


def test_open_service_window_is_shown_in_the_status_headline(run_status):
    result = run_status([HEALTHY], "--check", windows=[Window("night", 0, 3_600_000, ())])
    assert result.exit_code == 1
    assert result.output.splitlines()[0].endswith("window night until 1970-01-01 10:00 JST")


def test_alarms_have_codes_and_a_japanese_summary(run_status):
    assert json.loads(run_status([DEGRADED], "--json").stdout)["alarm_details"] == [
        {
            "code": "node-unreachable",
            "severity": "warning",
            "subject": "b3",
            "message": "b3 is unreachable",
            "runbook": "docs/operations/node-lost.md",
            "runbook_file": "docs/operations/node-lost.md",
        }
    ]
    assert "b3 が応答しません" in run_status([DEGRADED], "--lang", "ja").output


@pytest.mark.parametrize(
    ("reach", "code"), [(Reach.SILENT, "standby-down"), (Reach.ANSWERS, "standby-out-of-sync")]
)
def test_alarms_distinguish_a_lost_standby_site_from_a_lost_link(reach, code):
    """An unreachable standby site gets a different alarm if a third site can still reach it."""
    statuses = both() | dict.fromkeys(("b1", "b2", "b3"))
    statuses["a1"] = replace(statuses["a1"], standby_in_sync=(), mode="degraded")
    witness = report("witness", nodes=(NodeObservation("b1", "b", reach, 9000),))
    assert raised_by(seen(statuses, reports=(witness,)))[0].kind == code


def test_a_rolling_restart_takes_the_leader_last_and_needs_a_healthy_cluster():
    assert restart_order(HEALTHY, ["e1", "a1", "a2", "b1"]) == ["b1", "a2", "a1", "e1"]
    with pytest.raises(ClusterError, match="b3 is unreachable"):
        restart_order(DEGRADED, ["a2"])
    with pytest.raises(ClusterError, match="would stop payments"):
        restart_order(seen(legacy(copies_min=2), topology=LEGACY), ["a2"])


def test_status_check_exits_with_2_if_the_status_cannot_be_fetched(run_status):
    assert run_status([ClusterError("no certificate")]).exit_code == 1
    for option in ("--check", "--wait"):
        assert run_status([ClusterError("no certificate")], option).exit_code == 2


def test_status_wait_with_json_prints_a_json_error_on_ctrl_c(run_status):
    result = run_status([DOWN, KeyboardInterrupt()], "--wait", "--json")
    assert json.loads(result.stdout)["error"]["exit_code"] == result.exit_code == 1


@pytest.mark.soak(ci=True)
def test_an_abandoned_etcd_connection_logs_no_error_in_the_next_request(caplog):
    topology = small.topology()

    async def abandon(store):
        asyncio.get_running_loop().call_soon(int, "other errors are still logged")
        with pytest.raises((TimeoutError, EtcdRequestError)):
            await asyncio.wait_for(store.list("/"), 0.01)

    host, port = topology.etcd_endpoints[0].split(":")
    with socket.create_server((host, int(port))):
        for _ in range(20):
            cluster_status.with_etcd(topology, abandon)
    assert "Event loop is closed" not in caplog.text
    assert "other errors are still logged" in caplog.text


@pytest.mark.parametrize(("width", "gap"), [(80, " "), (100, "  ")])
def test_node_table_narrows_its_gaps_and_cuts_nothing(width: int, gap: str) -> None:
    output = StringIO()
    nodes = both(commit_index=12_345_678, applied_index=12_345_678) | {"b3": None}
    Console(file=output, width=width).print(view.table(seen(nodes)))
    assert gap.join(("lag", "replication", "processed")) in output.getvalue()
    assert "…" not in output.getvalue()
