"""`kessai site rejoin` outlasts an election in the etcd that it has just enlarged (X7)."""

import asyncio
from itertools import count
from unittest.mock import Mock

import pytest

from coordinator.keyvalue import Get, OutcomeUnknown, Put, Unavailable
from coordinator.records import Keys, LastSiteRecord, LeftOutRecord
from deploy.clusters import ClusterError, cluster_status
from deploy.clusters.cluster_status import ClusterStatus, EtcdRecords
from deploy.operations import last_site_etcd, site_rejoin
from deploy.topology import find
from loadtest.verification.simulator.hosts.etcd_state import Keyspace
from tests.deploy.small import status

TOPOLOGY = find("renewed-3node")
KEYS = Keys(TOPOLOGY.cluster)
RECORD = LastSiteRecord("a", "", 3, frozenset(), commit_index=80, last_index=80)
LEFT_OUT = frozenset(["e2", "e3"])


class Etcd:
    """Both of etcd's clients. A request fails if `fails` is true of its number."""

    def __init__(self, fails):
        self.state, self.requests, self.delayed = Keyspace(()), 0, []
        self._fails = fails
        left_out = LeftOutRecord(LEFT_OUT).to_json()
        self.state.transact(
            (), [Put(KEYS.last_site, RECORD.to_json()), Put(KEYS.left_out, left_out)]
        )

    def answers(self):
        self.requests += 1
        return not self._fails(self.requests)

    def _request(self, error=Unavailable):
        if not self.answers():
            raise error("etcdserver: no leader")

    async def transact(self, guards, then):
        is_read = all(isinstance(each, Get) for each in then)
        try:
            self._request(Unavailable if is_read else OutcomeUnknown)
        except OutcomeUnknown:
            self.delayed.append((guards, then))
            raise
        return self.state.transact(guards, then)

    async def put(self, key, value):
        self._request()
        self.state.transact((), [Put(key, value)])

    async def list(self, prefix):
        return self.state.list(prefix)

    def members(self, stale=False):
        self._request()
        return {}

    def add_member(self, *member, **options):
        self._request()

    revision = promote_member = add_member


@pytest.fixture
def rejoin(monkeypatch, tmp_path):
    """Rejoin both etcd members and three nodes with new disks. Return what is pending."""

    def run(etcd):
        for module in (cluster_status, last_site_etcd):
            monkeypatch.setattr(module, "with_etcd", lambda _, request: asyncio.run(request(etcd)))
        monkeypatch.setattr(last_site_etcd, "EtcdAdmin", lambda *_: etcd)
        monkeypatch.setattr(last_site_etcd.etcd_health, "leader", lambda *_: "")
        monkeypatch.setattr(site_rejoin, "_has_rejoined", lambda *_: True)
        nodes = {name: status(name) for name in ("b1", "b2", "b3")} | {"a1": status("a1", "leader")}
        records = EtcdRecords(None, 3, None, (), (), last_site=RECORD, left_out=LEFT_OUT)
        cluster = Mock(
            topology=TOPOLOGY,
            view=lambda: ClusterStatus(TOPOLOGY, nodes, records if etcd.answers() else None),
            statuses=lambda: nodes,
            wait=lambda condition, *timing: condition(),
            now_ms=count(step=1000).__next__,
        )
        work = site_rejoin.SiteRejoin(cluster, "me", tmp_path, print)
        work.run()
        return work.pending

    return run


def remaining_work(etcd):
    return etcd.state.transact((), [Get(KEYS.last_site), Get(KEYS.left_out)]).found


def test_rejoin_finishes_whichever_request_meets_an_election(rejoin):
    undisturbed = Etcd(lambda number: False)
    assert (rejoin(undisturbed), remaining_work(undisturbed)) == ({}, {})
    for first in range(1, undisturbed.requests + 1):
        etcd = Etcd(range(first, first + 3).__contains__)
        assert (rejoin(etcd), remaining_work(etcd)) == ({}, {}), first
        assert len(etcd.state.list(KEYS.events).pairs) == 1
        for transaction in etcd.delayed:  # a member that had stalled passes them on at last
            etcd.state.transact(*transaction)
        assert remaining_work(etcd) == {}, first


@pytest.mark.parametrize(
    ("answered", "error"), [(0, "etcd is unavailable"), (1, "no leader: .* run the command again")]
)
def test_rejoin_gives_up_with_advice_if_etcd_stays_away(rejoin, answered, error):
    etcd = Etcd(lambda number: number > answered)
    with pytest.raises(ClusterError, match=error):
        rejoin(etcd)
    assert set(remaining_work(etcd)) == {KEYS.last_site, KEYS.left_out}
