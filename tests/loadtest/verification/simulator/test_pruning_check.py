"""The simulator's check that no replica prunes what a member lacks (M5)."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest

from loadtest.verification.simulator.hosts.observer import _check_pruning
from loadtest.verification.simulator.invariants import InvariantChecker, Violation


@pytest.mark.parametrize(
    ("held", "held_before_rollback", "is_allowed"),
    [(3, 0, True), (2, 0, False), (1, 3, True), (1, 2, False)],
)
def test_pruned_entry_must_have_been_on_every_members_disk(held, held_before_rollback, is_allowed):
    log = [Mock(hash=index) for index in (1, 2, 3)]
    disk = Mock(entries=log[:held], log_before_rollback=log[:held_before_rollback])
    sim = Mock(disks={"a2": [disk]})
    sim.etcd.configuration = Mock(members=[disk.replica], given_up=[])
    sim.invariants.check_prune = partial(InvariantChecker.check_prune, Mock(committed={3: log[2]}))
    with nullcontext() if is_allowed else pytest.raises(Violation, match="does not have it"):
        _check_pruning(sim, "a1", 3)
