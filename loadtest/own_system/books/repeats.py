"""Sends a run's approved payments once more, to see whether the system still knows their ids.

A failover or a migration can lose idempotency keys, and nobody knows beforehand which: those of
the last second, of one kind of payment, or of one shard. So every payment from shortly before
the command until the end of the load is sent again.
"""

import asyncio
import bisect
import math
from collections.abc import Container, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from kessai_client.system import Outcome, Payment, Reply
from loadtest.client.history import History, Result
from loadtest.evidence.charges import METHODS, ORIGINALS, SystemFile
from loadtest.evidence.situations import situation_of
from loadtest.own_system.sending.attempt import Attempt
from loadtest.own_system.sending.pool import ConnectionPool
from loadtest.own_system.sending.traffic import to_payment
from loadtest.verdicts.situations import lacks_answer

MAX_REPEATS: Final = 2_000
"""That covers a drill of 40 s at 50 payments/s. The evidence lists each repeat."""

LOOK_BACK_MS: Final = 10_000.0
"""How long before a command the repeats begin. The keys of much older payments may have expired
by design."""

_CATCH_UP_S: Final = 0.01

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

    Without commands, that is only the payments whose retry or repeat got no answer. The `wrong`
    ones are left out, because a repeat could book a lost payment again, and hide the loss.
    """
    from_ms = min(commands_ms, default=math.inf) - LOOK_BACK_MS
    recent: list[tuple[float, Repeat]] = []
    chosen: dict[Repeat, float] = {}
    for intent, last in history.calls():
        request = intent.request
        is_retried = request.type not in ORIGINALS or file.sends_again
        if not (last and last.result is Result.OK and is_retried):
            continue
        repeat = Repeat(METHODS[request.type], to_payment(request, is_repeat=True))
        if repeat.payment.id in wrong:
            continue
        # A situation needs each of its retries, but a sample of a load test's repeats is enough.
        if lacks_answer(request, last, file) and (
            situation_of(request) or len(chosen) < MAX_REPEATS
        ):
            chosen[repeat] = last.heard_ms
        if not intent.again and last.heard_ms >= from_ms:
            recent.append((last.heard_ms, repeat))
    recent.sort(key=lambda pair: pair[0])
    times_ms = [heard_ms for heard_ms, _ in recent]
    for place in _spread(times_ms, commands_ms):
        chosen[recent[place][1]] = times_ms[place]
    eligible = chosen.keys() | (repeat for _, repeat in recent)
    return sorted(chosen, key=chosen.__getitem__), len(eligible)


def list_unanswered(
    sent: Sequence[Repeat], replies: Mapping[str, Reply], file: SystemFile
) -> list[Repeat]:
    """Return the repeats without an answer that a real terminal would go on retrying."""
    retried = {method for kind, method in METHODS.items() if file.retries_until_answered(kind)}
    unknown = {id_ for id_, reply in replies.items() if reply.outcome is Outcome.UNKNOWN}
    return [each for each in sent if each.method in retried and each.payment.id in unknown]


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
    """Send each repeat once, at the run's rate, and return its reply by its id.

    Raises `InputError`.
    """

    async def send(repeat: Repeat) -> tuple[str, Reply]:
        result = await Attempt(pool).call(*repeat)
        return repeat.payment.id, Reply(result.outcome or Outcome.UNKNOWN, result.reference)

    loop = asyncio.get_running_loop()
    tasks: list[asyncio.Task[tuple[str, Reply]]] = []
    due_s = loop.time()
    for repeat in repeats:
        await asyncio.sleep(due_s - loop.time())
        tasks.append(asyncio.create_task(send(repeat)))
        # A timer's coarseness is made up for, but a stall is not: that would be a burst.
        due_s = max(due_s, loop.time() - _CATCH_UP_S) + 1 / rate
    replies = dict(await asyncio.gather(*tasks))
    await pool.close()
    return replies
