"""The model's "serves or not" against the real node and coordinator code in the simulator."""

import pytest
from msgspec.structs import replace

from coordinator.monitor.failover_policy import FAILOVER_COOLDOWN_MS
from coordinator.monitor.settings import Mode, Switching
from deploy.clusters.interface import Cut, SwitchDown
from deploy.clusters.node_client import leader_of
from loadtest.availability.rules import QuorumLogRules
from loadtest.availability.transitions import failures
from loadtest.client.history import Result
from tests.loadtest.availability.topologies import sized
from tests.loadtest.verification.simulator.cluster import SimulatedCluster

THREE = sized("renewed-3node", 3)
TOPOLOGIES = {
    "3+3": THREE,
    "2+2": sized("renewed-3node", 2),
    "2+2-one-copy": sized("renewed-3node", 2, copies_min=1),
    "5+5": sized("renewed-3node", 5),
    "one-site": sized("one-site-3node", 3),
    "manual": replace(THREE, switching=Switching(Mode.MANUAL)),
    "one-switch": replace(THREE, sites=tuple(replace(s, switches=1) for s in THREE.sites)),
}
# The other kinds stop the same processes as one of these, or all payments by definition.
KINDS = ("node", "rack", "etcd", "switch", "link", "site")


def sequences(rules, state, depth):
    """Every sequence of failures, up to symmetry, with the model's state after each."""
    if depth == 0:
        yield []
        return
    for failure in failures(rules.topology, state):
        if failure.kind in KINDS:
            after = rules.react(failure.strike(state))
            for rest in sequences(rules, after, depth - 1):
                yield [(failure, after), *rest]


def inject(cluster, failure, leader, network):
    topology, place = cluster.topology, failure.place

    def kill(*names):
        if running := set(names) & set(cluster.running()):
            cluster.kill(running)

    for server in failure.servers:
        up = [node.name for node in topology.site(place).nodes if node.name in cluster.running()]
        kill(*sorted(up, key=lambda name: (name == leader) != server.leader)[:1])
    if failure.kind == "site":
        kill(*topology.at(place))
    elif failure.kind == "etcd":
        up = [e.name for e in topology.etcd if e.place == place and e.name in cluster.running()]
        kill(*up[:1], *(each.name for each in topology.coordinators if each.place == place))
    elif failure.kind == "link":
        network += [Cut("site:a", "site:b"), Cut("site:b", "site:a")]
    elif failure.kind == "switch":
        first = SwitchDown(f"switch:{place}/1")
        network.append(SwitchDown(f"switch:{place}/2") if first in network else first)
    cluster.set_network(network)


def settles_payments(cluster, within_s):
    cluster.sleep(3)  # elections and evictions finish; responses in flight arrive
    since = cluster.now_ms()

    def approved():
        recent = (each for each in cluster.world.history.heard if each.heard_ms > since)
        return any(each.result is Result.OK for each in recent)

    return cluster.wait(approved, within_s, 0.25)


def disagreements(topology, depth):
    rules = QuorumLogRules(topology)
    found, outcomes = [], set()
    for seed, sequence in enumerate(sequences(rules, rules.healthy(), depth)):
        with SimulatedCluster(topology, seed, terminals=2, rate=4) as cluster:
            cluster.start()
            cluster.sleep(1)
            network, leader, within_s = [], "", 15
            for failure, expected in sequence:
                leader = status.node if (status := leader_of(cluster.statuses())) else leader
                inject(cluster, failure, leader, network)
                serves = settles_payments(cluster, within_s)
                outcomes.add(serves)
                if serves != expected.serving:
                    found.append((serves, [(f.kind, f.place, f.servers) for f, _ in sequence]))
                # The coordinators may fail over before a pair's survivor has evicted its peer.
                sites = {each.active_site for each in cluster.statuses().values() if each}
                if sites - {topology.active_site}:
                    within_s += FAILOVER_COOLDOWN_MS / 1000
    assert outcomes == {True, False}, "both outcomes must be compared"
    return found


@pytest.mark.soak(ci=True)
def test_availability_model_agrees_with_the_simulator_on_single_failures():
    assert disagreements(TOPOLOGIES["one-site"], depth=1) == []


@pytest.mark.soak
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_availability_model_agrees_with_the_simulator_on_all_single_and_double_failures(name):
    assert disagreements(TOPOLOGIES[name], depth=2) == []
