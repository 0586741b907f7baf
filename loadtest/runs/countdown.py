"""Says every few seconds how far a long computation is, and how much time it has left."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

_EVERY_S: Final = 5.0


class Countdown:
    """Estimates from each step's `usual_s`, corrected by how long the finished steps have taken."""

    def __init__(
        self, usual_s: Mapping[str, float], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._usual_s = usual_s
        self._clock = clock
        self._began_s = clock()
        self._current = next(iter(usual_s)), self._began_s

    def begin(self, step: str) -> None:
        """Note that all steps before this one are done."""
        self._current = step, self._clock()

    def describe(self) -> str:
        """Name the step, and estimate the time left."""
        step, since_s = self._current
        place = list(self._usual_s).index(step)
        usual_s = list(self._usual_s.values())
        done_s = sum(usual_s[:place])
        slowness = (since_s - self._began_s) / done_s if done_s else 1.0
        spent_s = self._clock() - since_s
        # A step can take several times as long as usual, as when a limit is missed.
        left_s = max(1.0, spent_s / 4, slowness * usual_s[place] - spent_s)
        left_s += slowness * sum(usual_s[place + 1 :])
        return f"{step}: step {place + 1} of {len(usual_s)}, about {left_s:,.0f} s left"


@contextmanager
def counting_down(
    usual_s: Mapping[str, float], say: Callable[[str], None]
) -> Iterator[Callable[[str], None]]:
    """Report on the steps during the block, which gets `Countdown.begin`."""
    countdown = Countdown(usual_s)
    ended = threading.Event()

    def report() -> None:
        while not ended.wait(_EVERY_S):
            say(countdown.describe())

    thread = threading.Thread(target=report, daemon=True)
    thread.start()
    try:
        yield countdown.begin
    finally:
        ended.set()
        thread.join()
