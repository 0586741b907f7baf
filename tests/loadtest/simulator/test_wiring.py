"""The connections of the production wiring that no invariant of a simulation depends on."""

from contextlib import closing

from tests.loadtest.simulator.two_sites import TwoSiteSimulation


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
