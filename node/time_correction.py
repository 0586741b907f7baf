"""Checks and submits an operator's correction of the ledger's time, for both engines (C3)."""

from collections.abc import Awaitable, Callable, Mapping

from kessai_wire.control_pb2 import CorrectTimeReply
from node.command_queue import Answer
from node.ledger.admission import Refusal
from node.ledger.clock import correction_command
from node.ledger.commands import CORRECTION_FORMAT, Command
from node.timestamps import MAX_CLOCK_AHEAD_MS


async def submit_correction(
    submit: Callable[[Command], Awaitable[Answer]],
    clocks_ms: Mapping[str, int],
    *,
    caller_ms: int,
    log_format: int,
) -> CorrectTimeReply:
    """Set the ledger's time to the wall clock, if the caller's clock confirms it.

    `clocks_ms` has the wall clocks from which the engine takes its timestamps, by their owner.
    """
    if log_format < CORRECTION_FORMAT:
        needs = f"a correction needs log format {CORRECTION_FORMAT}"
        return CorrectTimeReply(refused=f"{needs}: run `kessai upgrade finish`")
    for owner, clock_ms in clocks_ms.items():
        if (apart_ms := abs(clock_ms - caller_ms)) > MAX_CLOCK_AHEAD_MS:
            problem = f"the clock of {owner} differs from yours by {apart_ms // 1000} s"
            return CorrectTimeReply(refused=f"{problem}: synchronise the clocks first")
    answer = await submit(correction_command(min(clocks_ms.values())))
    if isinstance(answer, Refusal):
        return CorrectTimeReply(refused=answer.message)
    return CorrectTimeReply(now_ms=answer.settled_at_ms, index=answer.index)
