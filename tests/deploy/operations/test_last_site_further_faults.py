"""The last site's loss statement, wait and advice hold after a further fault too (X7, X8)."""

import json
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from coordinator.records import Keys, LastSiteRecord
from deploy.clusters.cluster_status import read_records
from deploy.clusters.etcd_health import Health
from deploy.operations import site_rejoin
from loadtest.verification.simulator.checks import final_checks
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.plan import CLUSTER
from tests.deploy.operations.test_last_site_advice import with_records
from tests.deploy.operations.test_outlook import document, without
from tests.deploy.operations.test_site_rejoin import HALTED, rejoin  # noqa: F401
from tests.deploy.operations.test_status import ONE, TWO, seen
from tests.deploy.small import status
from tests.loadtest.verification.simulator.last_site import SITES, LastSiteSimulation, Past, Reach

COPIED = {"configuration": None, "revision": 3, "awaits_configuration": True}


def take_over_with(simulation, nodes, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(SITES, simulation.last, nodes)
        simulation.take_over()


def is_served(simulation):
    return any(n.running and n.running.replica.serving for n in simulation.nodes.values())


@pytest.mark.soak
def test_X7_loss_is_unknown_if_the_last_site_lacked_its_own_newest_disks(monkeypatch, tmp_path):
    """Only a1 and a3 have the last payments. a1 returns with an empty disk, and a3 stays down."""
    with closing(LastSiteSimulation(1, Past.ACTIVE)) as simulation:
        nodes = simulation.nodes
        for name in (*SITES["b"], "a2"):
            nodes[name].crash()
        simulation.wait_until(lambda: simulation._why_not_alone("a"))
        simulation.advance(3_000)
        simulation._member_data = simulation._copy_keys()
        simulation.etcd.begin_outage()
        nodes["a3"].crash()
        nodes["a1"].lose_disk()
        for name in ("a1", "a2"):
            nodes[name].start()
        simulation.advance(500)
        monkeypatch.setattr(simulation, "report_violation", lambda *violation: None)
        with suppress(Violation):  # the simulator notices the loss too
            take_over_with(simulation, ("a1", "a2"), monkeypatch)
        (loss,) = simulation.operator.losses
        for name in SITES["b"]:
            nodes[name].start()
        run = simulation._as_operator
        record = run(partial(read_records, simulation._operator_client(), CLUSTER)).last_site
        lines = {
            name: run(partial(simulation._list, name, record.commit_index))
            for name in ("a2", *SITES["b"])
        }
    monkeypatch.setattr(
        site_rejoin, "Control", lambda at: nullcontext(SimpleNamespace(since=lambda *_: lines[at]))
    )
    topology = SimpleNamespace(control_endpoints={name: name for name in lines})
    cluster = SimpleNamespace(topology=topology, wait=lambda *_: status("a2", "leader"))
    work = site_rejoin.SiteRejoin(cluster, "me", tmp_path, print)
    work._list_loss(record, TWO.site("b"), list(SITES["b"]))
    listed = {json.loads(line)["key"] for line in work.lost.path.read_text().splitlines()}
    assert loss.settled
    missing = len(loss.settled - listed)
    assert not missing or work.loss.startswith("unknown"), (missing, work.loss)


@pytest.mark.soak
@pytest.mark.parametrize("returns", ["b1", "b3"])
def test_X8_node_that_missed_its_sites_takeover_ends_no_wait(returns, monkeypatch):
    """b3 was down in the takeover. After a blackout of b, one node boots before its etcd member."""
    with closing(LastSiteSimulation(1, Past.EVICTED_UNAWARE)) as simulation:
        simulation.lose_site_and_witness()
        simulation.nodes["b3"].crash()
        take_over_with(simulation, ("b1", "b2"), monkeypatch)
        simulation.advance(1_000)
        simulation.etcd.begin_outage()
        for name in ("b1", "b2"):
            simulation.nodes[name].crash()
        simulation.earlier_etcd.end_outage()
        for name in (*SITES["a"], returns):
            simulation.nodes[name].start()
        with suppress(Violation):
            simulation.advance(6_000)
    assert not simulation.rivals


@pytest.mark.soak
def test_X8_takeover_ends_no_wait_once_the_other_site_is_in_sync_again():
    """a returns with new disks, and `site rejoin` stops after etcd's members. a can take over."""
    with closing(LastSiteSimulation(1, Past.IN_SYNC)) as simulation:
        simulation.lose_site_and_witness()
        simulation.take_over()
        for name in SITES["a"]:
            simulation.nodes[name].lose_disk()
        simulation.bring_back(Reach.ALL, with_witness=False)
        simulation.network.recover()
        simulation.wait_until(lambda: final_checks.why_not_in_sync(simulation))
        key = Keys(CLUSTER).last_site
        record = LastSiteRecord("b", "", 0, frozenset(), is_rejoining=True).to_json()
        simulation._as_operator(partial(simulation._operator_client().put, key, record))
        for node in simulation.nodes.values():
            node.crash()
        for name in SITES["b"]:
            simulation.nodes[name].start()
        simulation.advance(8_000)
        assert not is_served(simulation)


def test_new_disk_that_has_halted_does_not_count_as_the_earlier_one(rejoin):  # noqa: F811
    nodes = [replace(each, disk_id="new", last_index=0) for each in HALTED.values()]
    discarded = frozenset(each.replica for each in HALTED.values())
    work, _ = rejoin(LastSiteRecord("a", "", 3, discarded, 80, 80), *nodes)
    assert work.loss.startswith("unknown"), work.loss


@pytest.mark.parametrize("is_serving", [False, True])
def test_unfinished_takeover_is_named_after_the_earlier_etcd_has_returned(is_serving):
    peers = {"e1": frozenset(["e3"]), "e2": frozenset(), "e3": frozenset(["e1"])}
    checks = {name: Health(responds=True, id=name, peers=peers[name]) for name in peers}
    cluster = with_records(without("", is_serving=is_serving), **COPIED).with_etcd_health(checks)
    assert "--to b --last-site" in str(document(cluster)["alarms"])


def test_restore_of_a_single_sites_etcd_is_no_takeover():
    cluster = seen({name: status(name) for name in SITES["a"]}, topology=ONE)
    shown = document(with_records(cluster, **COPIED))
    assert "--to a --last-site" not in str(shown), shown["outage"]
