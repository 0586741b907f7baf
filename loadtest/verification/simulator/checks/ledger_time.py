"""Checks the ledger's time at the end of a run, and has the operator correct it (C3)."""

from itertools import pairwise

from deploy.operations.ledger_time import describe_skew, differs
from loadtest.verification.simulator.invariants import Violation
from loadtest.verification.simulator.world import World
from node.ledger.clock import corrected_time
from node.ledger.commands import decode_batch


def correct_if_wrong(world: World) -> str:
    """Have the operator correct a wrong time, and describe it; return "" if the time is right."""
    for node in world.nodes.values():
        if node.running and differs(skew_ms := node.running.engine.status().ledger_skew_ms):
            if world.operator.is_idle:
                world.operator.correct_time()
            return f"{describe_skew(skew_ms)} the clock of {node.name}"
    return ""


def check_order(world: World) -> None:
    """Raise `Violation` if a committed timestamp goes back anywhere but at a correction."""
    entries = sorted(world.invariants.committed.items())
    batches = ((index, decode_batch(entry.payload)) for index, entry in entries if entry.payload)
    for (_, before), (index, batch) in pairwise(batches):
        back_ms = before.stamp_ms - batch.stamp_ms
        if back_ms > 0 and corrected_time(batch.commands) is None:
            raise Violation("C3", f"the timestamp of entry {index} goes back by {back_ms} ms")
