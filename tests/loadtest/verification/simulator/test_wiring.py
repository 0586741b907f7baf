"""The connections of the production wiring that no invariant of a simulation depends on."""

from contextlib import closing

import pytest

from tests.loadtest.verification.simulator.two_sites import TwoSiteSimulation


@pytest.mark.soak(ci=True)
def test_leader_counts_its_takeover_and_its_batches():
    with closing(TwoSiteSimulation()) as simulation:
        simulation.advance(1_000)
        running = (node.running for node in simulation.nodes.values())
        (leader,) = (each for each in running if each.engine.is_serving())
        metrics, samples = leader._wiring.telemetry.metrics, {}
        leader._loop.enter(
            lambda: samples.update(
                (each.name, each.value) for family in metrics.collect() for each in family.samples
            )
        )
    assert samples["kessai_takeovers_total"] == 1
    assert samples["kessai_batch_commands_count"] > 0


@pytest.mark.soak(ci=True)
def test_restarted_leader_that_is_cut_off_does_not_send_terminals_to_itself():
    with closing(TwoSiteSimulation()) as simulation:
        old = simulation.leader()
        host, network = simulation.nodes[old], simulation.network
        assert host.running.engine.leader_endpoint() == old
        peers = simulation.nodes.keys() - {old}
        network.cut_links(network.between(peers, [old]), "test")
        host.crash()
        host.start()
        for _ in range(1_000):
            simulation.advance(0.1)
            if host.running and host.running.replica.leader == old:
                break
        network.cut_links({(simulation.etcd.name, old)}, "test")
        simulation.advance(1_500)
        assert host.running.replica.leader == old != simulation.leader()
        assert host.running.engine.leader_endpoint() == ""
