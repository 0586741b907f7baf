"""What many small batches change for followers and for the log, on a simulated cluster."""

from contextlib import closing

import pytest

from loadtest.verification.simulator.invariants import Violation
from node.embedded.log_pruner import RETENTION_S_PER_ENTRY
from node.replication.progress import Progress
from node.settings import Limits
from node.storage.errors import StoreDamaged
from tests.loadtest.verification.simulator.two_sites import TwoSiteSimulation


@pytest.fixture
def simulation():
    """Yield a simulated two-site cluster without faults."""
    with closing(TwoSiteSimulation()) as made:
        yield made


@pytest.mark.soak(ci=True)
def test_follower_applies_committed_entries_within_three_heartbeats(simulation):
    state = simulation.nodes["a2"].running.replica.state
    for _ in range(20):
        committed = state.commit
        simulation.advance(3 * simulation.setup.timings.heartbeat_ms)
        assert state.applied >= committed
    assert committed > 0


@pytest.mark.soak(ci=True)
def test_log_pruning_is_delayed_by_the_retention_time():
    keep = 40
    with closing(TwoSiteSimulation(limits=Limits(log_keep_entries=keep))) as simulation:
        node = simulation.nodes["a1"]
        state = node.running.replica.state
        before = state.pruned
        while state.pruned == before:
            assert simulation.timeline.now < 60_000
            simulation.advance(1)
        released, delay_ms = state.pruned, 1000 * RETENTION_S_PER_ENTRY * keep
        simulation.advance(delay_ms - 10)
        assert node.running.store._unneeded < released
        simulation.advance(10 + 2 * simulation.setup.timings.heartbeat_ms)
        assert node.running.store._unneeded >= released


@pytest.mark.soak(ci=True)
def test_N3_new_leader_sends_its_no_op_log_entries_in_one_append(simulation, monkeypatch):
    """A new leader replicates its empty padding entries in one message, to start quickly."""
    sizes, send = [], Progress._send

    def record(peer, round_, previous, entries, *rest):
        """Send an Append, counting its padding entries if it goes from a new leader to b1."""
        if peer.node == "b1" and peer.state.me.node != "a1":
            sizes.append(sum(not entry.payload for entry in entries))
        send(peer, round_, previous, entries, *rest)

    monkeypatch.setattr(Progress, "_send", record)
    simulation.crash_nodes(["a1"])
    simulation.advance(1_000)
    assert max(sizes) >= simulation.setup.limits.batches_under_way - 1


@pytest.mark.soak(ci=True)
def test_new_leader_that_cannot_read_its_ledger_halts_without_serving(simulation):
    def damage(store):
        """Make the store raise `StoreDamaged` when its service windows are read."""

        def fail():
            with store.halt_on_read_error():
                raise StoreDamaged("a bad page")

        store.windows = fail

    for name in ("a2", "a3"):
        damage(simulation.nodes[name].running.store)
    simulation.crash_nodes(["a1"])
    # The simulator objects to the halt, because it did not damage this disk itself.
    with pytest.raises(Violation, match=r"storage failed: .* a bad page"):
        simulation.advance(1_000)
    assert not any(simulation.nodes[name].running.engine.status().serving for name in ("a2", "a3"))
