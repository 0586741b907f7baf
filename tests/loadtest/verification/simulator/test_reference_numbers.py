"""Reference numbers stay unique through forced failovers, with the real nodes in virtual time."""

from contextlib import closing

import pytest

from loadtest.checkers.double_effect import reissued_references
from loadtest.verification.simulator.checks import final_checks
from loadtest.verification.simulator.events import EventKind
from node.embedded.batcher import Batcher
from node.ledger.references import failover_offset, serial_of
from tests.loadtest.verification.simulator.two_sites import A, B, TwoSiteSimulation
from tests.node.storage.parts import sale


class Cluster(TwoSiteSimulation):
    def advance_until(self, condition):
        deadline_ms = self.timeline.now + 60_000
        while not condition():
            assert self.timeline.now < deadline_ms
            self.advance(1)

    def cut_sites(self):
        self.network.cut_links(self.network.between(A, B) | self.network.between(B, A), "sites")

    def serve(self):
        """Wait until terminals have five new reference numbers from the current configuration."""
        offset, start = failover_offset(len(self.configuration.given_up)), len(self.lines)

        def numbers():
            """Return the new reference numbers that carry the current failover offset."""
            replies = (getattr(line, "reply", None) for line in self.lines[start:])
            return {
                each.rrn
                for each in replies
                if each and each.rrn and serial_of(each.rrn) == each.index + offset
            }

        self.advance_until(lambda: len(numbers()) >= 5)

    def degrade(self):
        """Partition the sites, and wait until the active site serves payments alone."""
        self.cut_sites()
        self.advance_until(lambda: self.configuration.members == self.configuration.active_set)
        self.serve()

    def promote(self, site):
        """Force a failover to `site`, and wait until it is the active site."""
        self.operator.promote(site)
        self.advance_until(lambda: self.configuration.active_site == site)

    def reissued(self):
        """Describe each reference number that was issued to more than one key."""
        return reissued_references(
            self.history, final_checks.collect_evidence(self).in_sync_ledgers()
        )


@pytest.fixture
def cluster():
    """Yield a simulated cluster for the reference number tests."""
    with closing(Cluster()) as made:
        yield made


@pytest.mark.soak
def test_N2_reference_numbers_are_unique_after_forced_failover_and_failback(cluster):
    """No payment reference number repeats after a forced site failover and one back."""
    for site in "ba":
        cluster.degrade()
        cluster.promote(site)
        cluster.serve()
        cluster.network.restore_links()
        cluster.advance_until(lambda: len(cluster.configuration.members) == 6)
    assert [bool(loss.settled) for loss in cluster.operator.losses] == [True, True]
    assert cluster.reissued() == []


@pytest.mark.soak(ci=True)
def test_N2_reference_numbers_are_unique_if_promoted_site_crashes_before_serving(cluster):
    """No payment reference number repeats if a site crashes right after its forced promotion."""
    cluster.degrade()
    cluster.promote("b")
    cluster.advance_until(cluster.leader)
    cluster.crash_nodes(B)
    for name in B:
        cluster.nodes[name].start()
    cluster.serve()
    assert cluster.event_details(EventKind.PROMOTED)
    assert cluster.reissued() == []


@pytest.mark.soak
def test_N2_reference_numbers_repeat_if_the_failover_offset_is_disabled(cluster, monkeypatch):
    """Control: without the gap that a forced failover adds, payment reference numbers repeat."""
    monkeypatch.setattr("node.embedded.wiring.reference_offset", lambda *_: 0)
    cluster.degrade()
    for _ in range(cluster.setup.limits.batches_under_way):  # more than the padding (N3) hides
        cluster.serve()
    cluster.promote("b")
    cluster.advance(5_000)
    assert cluster.reissued()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("padding", [True, False])
def test_N3_uncommitted_standby_entries_reuse_no_reference_number_of_lost_payments(
    cluster, monkeypatch, padding
):
    """A new leader's empty entries keep a later forced failover from repeating references.

    Only site b gets a1's last batches. Site a reuses their indexes, and is then discarded.
    """
    if not padding:
        monkeypatch.setattr(Batcher, "pad_log", lambda self: None)
    leader = cluster.nodes["a1"].running
    state = leader.replica.state
    cluster.advance_until(lambda: state.commit == state.log.last_index)
    cluster.network.cut_links(cluster.network.between(["a1"], A), "a1")
    last = state.log.last_index + cluster.setup.limits.batches_under_way
    pending = []

    def submit():
        pending.append(leader.engine.submit(sale(len(pending) + 1)))
        pending[-1].add_done_callback(lambda done: done.cancelled() or done.exception())

    while state.log.last_index < last:
        cluster.nodes["a1"].loop.enter(submit)
        cluster.advance(20)
    cluster.advance_until(lambda: all(len(cluster.nodes[n].disk.entries) >= last for n in B))
    cluster.crash_nodes(["a1"])
    cluster.degrade()
    cluster.promote("b")
    cluster.serve()
    assert bool(cluster.reissued()) is not padding
