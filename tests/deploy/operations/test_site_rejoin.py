"""Which returning nodes `kessai site rejoin` waits for, and whose payments it lists (X7)."""

import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coordinator.keyvalue import Put
from coordinator.records import LastSiteRecord
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, EtcdRecords
from deploy.clusters.etcd_health import Health
from deploy.clusters.node_client import PeerStatus
from deploy.operations import last_site_etcd, site_rejoin
from deploy.topology import find
from tests.deploy.small import status

RECORD = LastSiteRecord("a", "", 3, frozenset(), commit_index=80, last_index=80)


HALTED = {name: status(name, "halted") for name in ("b1", "b2", "b3")}


@pytest.fixture
def rejoin(monkeypatch, tmp_path):
    """Rejoin these nodes of site b. Return the work done, and the last record that was stored.

    Each of them has crashed with one sale of its own in its log, and one that all have.
    """
    topology, changes = find("renewed-3node"), []
    monkeypatch.setattr(last_site_etcd, "store", lambda cluster, change: changes.append(change))
    monkeypatch.setattr(site_rejoin, "record_event", lambda *event: None)
    monkeypatch.setattr(site_rejoin, "reinitialise", lambda cluster, node: None)

    def control(endpoint):
        (node,) = (name for name, at in topology.control_endpoints.items() if at == endpoint)
        sale = {"kind": "possible", "index": 81, "amount_minor": 1000}
        lines = [json.dumps(sale | {"key": key}) for key in (node, "all") if node in HALTED]
        return nullcontext(SimpleNamespace(since=lambda *arguments: lines))

    monkeypatch.setattr(site_rejoin, "Control", control)

    def run(record, *nodes, lag=90):
        peers = tuple(PeerStatus(n.node, n.disk_id, True, lag, 3, "b", "in batches") for n in nodes)
        leader = replace(status("a1", "leader", peers=peers), last_index=90)
        cluster = SimpleNamespace(
            topology=topology,
            statuses=lambda: dict.fromkeys(HALTED) | {n.node: n for n in (leader, *nodes)},
            start=lambda names: None,
            now_ms=lambda: 0,
            wait=lambda condition, *timing: condition(),
        )
        work = site_rejoin.SiteRejoin(cluster, "me", tmp_path, print)
        work._rejoin_nodes(record)
        stored = [LastSiteRecord.from_json(each.value) for each in changes if isinstance(each, Put)]
        return work, stored[-1]

    return run


@pytest.mark.parametrize(("lag", "pending"), [(9, {"b2", "b3"}), (10, {"b1", "b2", "b3"})])
def test_asynchronous_node_has_rejoined_once_it_has_an_entry_of_the_last_site(rejoin, lag, pending):
    work, _ = rejoin(RECORD, status("b1"), lag=lag)
    assert set(work.pending) == pending


def test_X7_node_that_halts_after_it_has_rejoined_is_not_listed_again(rejoin):
    """The list would have every payment since the takeover, and they would be charged again."""
    first, record = rejoin(RECORD, status("b1", "halted"))
    assert first.reinitialised == ["b1"]
    second, _ = rejoin(record, status("b1", "halted", disk_id="new"))
    assert (second.reinitialised, second.lost) == ([], first.lost)


def test_loss_is_an_upper_bound_only_once_all_disks_are_listed(rejoin):
    first, record = rejoin(RECORD, HALTED["b1"])
    assert first.loss.startswith("unknown for the disks of b2, b3")
    assert "JPY 2,000" in first.loss
    second, _ = rejoin(record, HALTED["b2"], HALTED["b3"])
    assert second.loss.startswith("up to 4 ")
    assert (second.unlisted, second.lost.max_amounts_minor) == ([], {"JPY": 4000})


def test_loss_is_unknown_if_the_nodes_return_with_new_disks(rejoin):
    work, _ = rejoin(RECORD, *map(status, HALTED), lag=0)
    assert (work.pending, work.lost, work.unlisted) == ({}, None, list(HALTED))
    assert work.loss.startswith("unknown")


def test_list_on_another_machine_is_named_and_not_counted(rejoin):
    first, record = rejoin(RECORD, HALTED["b1"])
    first.lost.path.unlink()
    second, _ = rejoin(record, HALTED["b2"], HALTED["b3"])
    assert second.unlisted == ["b1"]
    assert f"an earlier run wrote {record.loss_file}" in second.loss


def test_record_of_release_0_5_0_is_read():
    stored = (
        b'{"commit_index":80,"configuration":"","discarded":[],"last_index":80,"rejoined":[],'
        b'"revision":3,"site":"a"}'
    )
    assert LastSiteRecord.from_json(stored) == RECORD


@pytest.mark.parametrize("reachable", ["", "e2", "b1"])
def test_X8_last_site_waits_again_only_once_a_rejoin_reaches_a_host(
    reachable, monkeypatch, tmp_path
):
    topology, stored = find("renewed-3node"), [RECORD]

    def reach(names):
        if names != [reachable]:
            raise ClusterError("no route to the host")

    def add_member(peers, as_learner):
        assert stored[-1].is_rejoining

    admin = Mock(members=lambda stale=False: {}, add_member=add_member)
    monkeypatch.setattr(last_site_etcd, "EtcdAdmin", lambda *_: admin)
    monkeypatch.setattr(last_site_etcd.etcd_health, "diagnose", lambda *_: Health("timed out"))
    monkeypatch.setattr(last_site_etcd, "record_left_out", Mock())
    monkeypatch.setattr(site_rejoin, "record_event", Mock())
    records = EtcdRecords(None, 3, None, (), (), last_site=RECORD, left_out=frozenset(["e2", "e3"]))
    cluster = Mock(topology=topology, start=reach, stop=reach, now_ms=lambda: 0)
    cluster.view.return_value = ClusterStatus(topology, {}, records)
    work = site_rejoin.SiteRejoin(cluster, "me", tmp_path, print)
    monkeypatch.setattr(work, "_store", stored.append)
    work.run()
    assert stored[-1].is_rejoining == bool(reachable)
