"""Limits the retries of calls that no terminal waits for: timed-out requests and reversals.

Their number grows for as long as an outage lasts. If all of them kept retrying, they would saturate
the generator, which could then no longer measure the recovery.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from kessai_client.call import RecordedCall
from kessai_client.transport import AsyncSender, run_call_async

MAX_RETRYING: Final = 100


class RetryTurns:
    """Runs calls, of which only `limit` background calls retry at a time.

    A turn ends with the next backoff, so a call that never completes does not starve the others.
    """

    def __init__(self, limit: int = MAX_RETRYING) -> None:
        self._turns = asyncio.Semaphore(limit)

    async def run(
        self,
        call: RecordedCall,
        channels: AsyncSender,
        on_result: Callable[[RecordedCall], None],
        *,
        in_background: bool,
    ) -> None:
        """Run a call until it is done. Any call is in the background once it has timed out."""
        has_turn = False

        def end_turn() -> None:
            """Let the call that has waited longest retry."""
            nonlocal has_turn
            if has_turn:
                has_turn = False
                self._turns.release()

        async def back_off(seconds: float) -> None:
            """Wait for the backoff, and then for a turn if the call needs one."""
            nonlocal has_turn
            await asyncio.sleep(seconds)
            end_turn()
            if not call.done and (in_background or call.last is not None):
                has_turn = await self._turns.acquire()

        try:
            await run_call_async(call, channels, math.inf, on_result, sleep=back_off)
        finally:
            end_turn()
