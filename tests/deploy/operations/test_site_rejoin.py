"""Which returning nodes `kessai site rejoin` waits for, and whose payments it lists (X7)."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from coordinator.keyvalue import Put
from coordinator.records import LastSiteRecord
from deploy.clusters.node_client import PeerStatus
from deploy.operations import site_rejoin
from deploy.topology import find
from tests.deploy.small import status

RECORD = LastSiteRecord("a", "", 3, frozenset(), commit_index=80, last_index=80)


@pytest.fixture
def rejoin(monkeypatch, tmp_path):
    """Rejoin site b, of which only b1 answers. Return the work done, and the new record."""
    changes = []
    etcd = SimpleNamespace(transact=lambda guards, then: changes.extend(then))
    monkeypatch.setattr(site_rejoin, "with_etcd", lambda topology, request: request(etcd))
    monkeypatch.setattr(site_rejoin, "record_event", lambda *event: None)
    monkeypatch.setattr(site_rejoin, "reinitialise", lambda cluster, node: None)
    loss = SimpleNamespace(words=lambda: "a payment")
    monkeypatch.setattr(site_rejoin.SiteRejoin, "_list_loss", lambda *arguments: loss)

    def run(record, b1, lag):
        peer = PeerStatus("b1", b1.disk_id, True, lag, 3, "b", "in batches")
        leader = replace(status("a1", "leader", peers=(peer,)), last_index=90)
        cluster = SimpleNamespace(
            topology=find("renewed-3node"),
            statuses=lambda: {"a1": leader, "b1": b1, "b2": None, "b3": None},
            start=lambda names: None,
            wait=lambda condition, *timing: condition(),
        )
        work = site_rejoin.SiteRejoin(cluster, "me", tmp_path, print)
        work._rejoin_nodes(record)
        stored = [LastSiteRecord.from_json(each.value) for each in changes if isinstance(each, Put)]
        return work, stored[-1] if stored else record

    return run


@pytest.mark.parametrize(("lag", "pending"), [(9, {"b2", "b3"}), (10, {"b1", "b2", "b3"})])
def test_asynchronous_node_has_rejoined_once_it_has_an_entry_of_the_last_site(rejoin, lag, pending):
    work, _ = rejoin(RECORD, status("b1"), lag)
    assert set(work.pending) == pending


def test_X7_node_that_halts_after_it_has_rejoined_is_not_listed_again(rejoin):
    """The list would have every payment since the takeover, and they would be charged again."""
    first, record = rejoin(RECORD, status("b1", "halted"), 90)
    assert first.reinitialised == ["b1"]
    second, _ = rejoin(record, status("b1", "halted", disk_id="new"), 90)
    assert (second.reinitialised, second.lost) == ([], None)
