"""Fails a drill in which a node halted, unless something that the drill did explains the halt."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from loadtest.drills.faults import FAULTS
from loadtest.drills.halt_reason import cause_of, read_reason
from loadtest.drills.rows import Row
from loadtest.drills.verdict import DrillVerdict
from loadtest.evidence.events import AnyEvent, Entry, Healed, Injected, OperatorCommand
from loadtest.evidence.ruling import Ruling
from node.replication.interface import HaltCause

FIRST_FORMAT: Final = 5
"""The first evidence format whose verdict depends on halts."""

_CLOCK_ERROR_MS: Final = 2_000.0  # between a node's log and the runner's


def judge_halts(
    verdict: DrillVerdict,
    events: Sequence[AnyEvent],
    logs: Sequence[Entry],
    unlogged: Collection[str] = (),
) -> DrillVerdict:
    """Return the verdict with a row for unexplained halts, any of which fails the drill.

    `logs` are on the clock of `events`. `unlogged` names the nodes whose log is missing. If there
    is one, or a node dropped log lines, the drill cannot pass.
    """
    reasons: dict[str, str] = {}
    for entry in logs:
        if entry.event == "halted" and not _is_explained(entry, events):
            reasons.setdefault(entry.node, entry.detail)
    if reasons:
        problems = [f"{node} halted without an injected cause: {r}" for node, r in reasons.items()]
        broken = "; ".join(filter(None, [verdict.course.broken, *problems]))
        return replace(
            _with_row(verdict, f"{len(reasons)} ({', '.join(reasons)})", good=False),
            ruling=Ruling.FAIL,
            course=replace(verdict.course, broken=broken),
            reason="",
            limited_by=None,
        )
    incomplete = {*unlogged, *(e.node for e in logs if e.node and e.event == "dropped")}
    if not incomplete:
        return _with_row(verdict, "0", good=True)
    why = f"the log of {', '.join(sorted(incomplete))} is missing or incomplete"
    verdict = _with_row(verdict, f"unknown; {why}", good=None)
    if verdict.ruling is not Ruling.PASS:
        return verdict
    reason = f"cannot tell whether a node halted: {why}"
    return replace(verdict, ruling=Ruling.INCONCLUSIVE, reason=reason)


def _with_row(verdict: DrillVerdict, value: str, *, good: bool | None) -> DrillVerdict:
    """Return the verdict with the row for halts at the end of its table."""
    row = Row("unexplained halts", "原因不明のノード停止", value, "0", good)
    return replace(verdict, rows=(*verdict.rows, row))


def _is_explained(halt: Entry, events: Sequence[AnyEvent]) -> bool:
    """Whether a forced failover, or a fault that was then active on the node, explains a halt."""
    faults = [e for e in events if isinstance(e, Injected) and halt.node in e.targets]
    error_ms = math.inf if any(e.fault == "wrong-clock" for e in faults) else _CLOCK_ERROR_MS
    reason = read_reason(halt)
    if cause_of(reason) is HaltCause.DISCARDED:
        return any(
            isinstance(each, OperatorCommand)
            and "--allow-data-loss" in each.command
            and each.at_ms - error_ms <= halt.at_ms
            for each in events
        )
    healed_ms = {e.id: e.at_ms for e in events if isinstance(e, Healed) and e.target == halt.node}
    return any(
        each.fault in FAULTS
        and FAULTS[each.fault].explains_halt(reason)
        and each.at_ms - error_ms <= halt.at_ms <= healed_ms.get(each.id, math.inf) + error_ms
        for each in faults
    )
