"""Constructed histories: terminals that send on a schedule to a node with given stages."""

import dataclasses

from msgspec.structs import replace

from kessai_client.stages import NodeStages
from loadtest.client.history import (
    CoreWait,
    Header,
    MachineSample,
    Mark,
    Result,
    ResultRecord,
    gathered,
)

HEALTHY = NodeStages("a1", 1.0, 3.0, 0.5, 2.0, 0.8)
SLOW_DISK = NodeStages("a1", 150.0, 90.0, 30.0, 105.0, 12.0)
SLOW_LINK = NodeStages("a1", 110.0, 104.0, 0.5, 3.0, 100.0)
NETWORK_MS = 1.0
QUIET = MachineSample(0.0, 2, 0.5, 0.02, 0.1, 0.2, 0.02, {"a1": 0.7})
FULL_OF_OTHERS = replace(QUIET, busy_share=1.0, others_share=0.6, pressure=0.9)
IDLE = replace(QUIET, waits=())
BUSY = replace(FULL_OF_OTHERS, waits=())
STARVED = replace(FULL_OF_OTHERS, waits=(CoreWait(0, 1000, 950, 2000, 1000, 950),))
CONTENDED = replace(FULL_OF_OTHERS, waits=(CoreWait(0, 1000, 400, 2000, 1000, 400),))


def sample_at(machine, at_ms):
    """Move a sample of the machine, with its waits, to the second before `at_ms`."""
    waits = machine.waits and tuple(replace(each, at_ms=int(at_ms)) for each in machine.waits)
    return replace(machine, at_ms=at_ms, waits=waits)


def sampled(history, machine):
    """Return the history with the same sample of the machine in each of its seconds."""
    end_ms = int(max(each.heard_ms for each in history.heard)) + 1000
    samples = tuple(sample_at(machine, at_ms) for at_ms in range(1000, end_ms, 1000))
    return dataclasses.replace(history, machine=samples)


def timed_history(stages=lambda due_ms: HEALTHY, *, rate=100, terminals=50, seconds=5, change=None):
    """`change(due_ms)` may return a request's `retry_ms`, `late_ms` and other record fields."""
    lines = [Header("run", 1, 1_795_000_000_000.0), Mark("load began", 1000.0)]
    free_at = [0.0] * terminals
    for number in range(rate * seconds):
        terminal, offset = number % terminals, 1000 * number / rate
        node, changed = stages(offset), dict(change(offset) or {}) if change else {}
        sent = max(1000 + offset, free_at[terminal]) + changed.pop("late_ms", 0.1)
        took = (
            node.queue_ms + node.commit_ms + node.apply_ms + changed.pop("network_ms", NETWORK_MS)
        )
        free_at[terminal] = heard = sent + changed.get("retry_ms", 0) + took
        fields = {"result": Result.OK, "attempts": 1, "endpoint": "127.0.0.1:7101", "stages": node}
        lines.append(
            ResultRecord(
                f"T{terminal}/{number}",
                f"key-{number}",
                intended_ms=1000 + offset,
                sent_ms=sent,
                heard_ms=heard,
                **fields | changed,
            )
        )
    return gathered([*lines, Mark("arrivals stopped", 1000.0 + 1000 * seconds)])
