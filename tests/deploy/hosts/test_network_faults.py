"""Which hosts `SshCluster` contacts to inject, observe and repair network faults."""

import json

import pytest

from deploy import topology
from deploy.clusters import ClusterError
from deploy.clusters.interface import Cut, Delay, NotAble, SwitchDown
from deploy.hosts.cluster import SshCluster
from tests.deploy.hosts.lab import STAGING

CUT = Cut("a1", "a2")


class Hosts(SshCluster):
    """Records the calls of the fault agent, and names each host after its node."""

    def __init__(self, root):
        super().__init__(topology.load(STAGING), root)
        self.calls, self.rules, self.counted = [], [], []
        self.is_broken = False

    def _call(self, host, program, *words, stdin=b""):
        node = next(each.name for each in self.topology.nodes if each.name in host.programs)
        self.calls.append(" ".join([node, program, *words]))
        self.rules += json.loads(stdin or "[]")
        if self.is_broken:
            raise ClusterError("no response")
        return self.counted


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.hosts.cluster.ip_addresses", lambda *_: ["127.0.0.1"])
    return Hosts(tmp_path)


def test_only_hosts_whose_rules_change_are_contacted(hosts):
    hosts.set_network([CUT])
    hosts.repair_after_s = 4.5
    hosts.set_network([CUT, Cut("a1", "a3")])
    hosts.set_network([CUT])
    assert hosts.calls == ["a2 fault network 120", "a3 fault network 5", "a3 fault repair NETWORK"]


def test_delays_of_one_link_add_up_on_the_sender(hosts):
    hosts.set_network([Delay("a1", "a2", 10), Delay("a1", "a2", 5)])
    assert hosts.calls == ["a1 fault delay 120"]
    assert {rule["delay_ms"] for rule in hosts.rules} == {15}


@pytest.mark.parametrize(
    ("fault", "query"), [(CUT, "a2 fault dropped"), (Delay("a1", "a2", 10), "a1 fault delayed")]
)
def test_fault_has_hit_once_its_host_counts_a_packet(hosts, fault, query):
    hosts.set_network([fault])
    assert not hosts.impairment_hit(fault)
    hosts.counted = [hosts.rules[0]["counter"]]
    assert hosts.impairment_hit(fault)
    assert hosts.calls[1:] == [query, query]


def test_host_whose_call_failed_is_repaired_once(hosts):
    hosts.is_broken = True
    with pytest.raises(ClusterError):
        hosts.set_network([CUT])
    hosts.is_broken = False
    hosts.take_away()
    hosts.take_away()
    assert hosts.calls == ["a2 fault network 120", "a2 fault repair"]


def test_fault_is_installed_again_after_a_repair(hosts):
    hosts.set_network([CUT])
    hosts.take_away()
    hosts.set_network([CUT])
    assert hosts.calls == ["a2 fault network 120", "a2 fault repair", "a2 fault network 120"]


def test_switch_fault_is_refused_before_any_rule_is_installed(hosts):
    with pytest.raises(NotAble):
        hosts.set_network([CUT, SwitchDown("a", 1)])
    assert hosts.calls == []
