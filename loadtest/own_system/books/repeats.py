"""Sends a run's approved payments once more, to see whether the system still knows their ids.

A failover or a migration can lose idempotency keys, and nobody knows beforehand which: those of
the last second, of one kind of payment, or of one shard. So every payment from shortly before
the command until the end of the load is sent again.
"""

from __future__ import annotations

import asyncio
import bisect
import math
import time
from collections.abc import Container, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from kessai_client.system import Outcome, Payment, Reply
from loadtest.client.history import History, Result
from loadtest.evidence.charges import METHODS, ORIGINALS, SystemFile
from loadtest.evidence.situations import lacks_answer
from loadtest.own_system.sending.attempt import Attempt
from loadtest.own_system.sending.pool import ConnectionPool
from loadtest.own_system.sending.traffic import to_payment

MAX_REPEATS: Final = 2_000
"""That covers a drill of 40 s at 50 payments/s. The evidence lists each repeat."""

ROUNDS: Final = 5
PAUSE_S: Final = 1.0  # between two rounds, for a rate limit to pass

LOOK_BACK_MS: Final = 10_000.0
"""How long before a command the repeats begin. The keys of much older payments may have expired
by design."""

_BEFORE_EVENT: Final = 100
"""Of a larger run, so many from just before each command and the longest silence are always sent.
A short lag in the replication of keys affects only those."""


class Repeat(NamedTuple):
    """A payment, and the method that sent it."""

    method: str
    payment: Payment


def choose_repeats(
    history: History, file: SystemFile, wrong: Container[str], commands_ms: Sequence[float]
) -> tuple[list[Repeat], int]:
    """Return what to send again after commands that began at these times, and of how many.

    Without commands, that is only the provoked payments whose retry got no answer. The `wrong`
    ones are left out, because a repeat could book a lost payment again, and hide the loss.
    """
    approved: list[tuple[float, Repeat]] = []
    chosen: set[Repeat] = set()
    for intent, last in history.calls():
        request = intent.request
        is_retried = request.type not in ORIGINALS or file.sends_again
        if not (last and last.result is Result.OK and is_retried):
            continue
        repeat = Repeat(METHODS[request.type], to_payment(request, is_repeat=True))
        if repeat.payment.id in wrong:
            continue
        if lacks_answer(request, last, file):
            chosen.add(repeat)
        if not intent.again:
            approved.append((last.heard_ms, repeat))
    approved.sort(key=lambda pair: pair[0])
    from_ms = min(commands_ms, default=math.inf) - LOOK_BACK_MS
    if recent := [pair for pair in approved if pair[0] >= from_ms]:
        times_ms = [heard_ms for heard_ms, _ in recent]
        chosen.update(recent[place][1] for place in _spread(times_ms, commands_ms))
    eligible = chosen.union(repeat for _, repeat in recent)
    return [repeat for _, repeat in approved if repeat in chosen], len(eligible)


def _spread(times_ms: Sequence[float], commands_ms: Sequence[float]) -> set[int]:
    """Return the places of all these payments, or of about `MAX_REPEATS` if there are more."""
    _, silence_ms = max(((end - start, end) for start, end in pairwise(times_ms)), default=(0, 0))
    places: set[int] = set()
    for event_ms in (*commands_ms, silence_ms):
        end = bisect.bisect_left(times_ms, event_ms)
        places.update(range(max(0, end - _BEFORE_EVENT), end))
    others = [place for place in range(len(times_ms)) if place not in places]
    room = min(len(others), max(MAX_REPEATS - len(places), MAX_REPEATS // 2))
    return places | {others[number * len(others) // room] for number in range(room)}


async def send_repeats(
    pool: ConnectionPool, repeats: Sequence[Repeat], rate: float
) -> dict[str, Reply]:
    """Return the reply to each repeat that was sent, by its id. Raises `InputError`.

    Those without an answer are tried again, for as long as a round answers any.
    """
    replies: dict[str, Reply] = {}
    for round_ in range(ROUNDS):
        await asyncio.sleep(PAUSE_S if round_ else 0.0)
        unanswered = await _send_round(pool, repeats, rate, replies)
        if len(unanswered) in (0, len(repeats)):
            break
        repeats = unanswered
    await pool.close()
    return replies


async def _send_round(
    pool: ConnectionPool, repeats: Sequence[Repeat], rate: float, replies: dict[str, Reply]
) -> list[Repeat]:
    """Send at the run's rate, and return the repeats that got no answer.

    One starts sooner if all before it have been answered, so a quick system is not kept waiting.
    """
    unanswered: list[Repeat] = []

    async def send(repeat: Repeat) -> None:
        result = await Attempt(pool).call(*repeat)
        if result.outcome:
            replies[repeat.payment.id] = Reply(result.outcome, result.reference)
        if result.outcome not in (Outcome.APPROVED, Outcome.DECLINED):
            unanswered.append(repeat)

    tasks: list[asyncio.Task[None]] = []
    running: set[asyncio.Task[None]] = set()
    for repeat in repeats:
        next_s = time.monotonic() + 1 / rate
        tasks.append(asyncio.create_task(send(repeat)))
        _, running = await asyncio.wait({*running, tasks[-1]}, timeout=1 / rate)
        if unanswered:
            await asyncio.sleep(next_s - time.monotonic())
    await asyncio.gather(*tasks)
    return unanswered
