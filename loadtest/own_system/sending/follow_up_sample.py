"""Makes sure that a planned operation is followed by refunds and captures of earlier payments.

A mix alone may send none: its follow-ups can be rare, and a terminal remembers only its latest
payments. So some payments are set aside when the operation begins, and are followed up once it is
done. So are some new ones, for comparison. Only the kinds of request in the mix are sent.
"""

import math
import random
import time
from collections import Counter, deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from loadtest.client.request import Request
from loadtest.evidence.earlier_payments import NEW_IN_SAMPLE

_EARLIER: Final = 20
"""With so many, a mistake in one of five shards is found 99 times in 100."""

_TURNS_APART: Final = 4
"""Most requests remain sales, because those show whether the system is serving."""


class Original(NamedTuple):
    """An approved sale or authorisation, which can be followed up from `settled_s` on."""

    settled_s: float
    request: Request
    reference: str


class _Group(NamedTuple):
    original_type: int
    is_earlier: bool


class FollowUpSample:
    """Chooses the sample for all terminals of one process."""

    def __init__(self, settle_s: float = 0.0, seed: int = 0) -> None:
        self._settle_s = settle_s
        self._random = random.Random(f"sample/{seed}")
        self._remembered: dict[int, Mapping[int, deque[Original]]] = {}
        self._set_aside: dict[tuple[int, int], deque[Original]] = {}
        self._wanted: Counter[_Group] = Counter()
        self._new_from_s = math.inf
        self._turns = 0

    def add_terminal(self, number: int, originals: Mapping[int, deque[Original]]) -> None:
        """Draw from the payments that a terminal remembers, by their type of request."""
        self._remembered.setdefault(number, originals)

    def note_operation(self, *, is_done: bool) -> None:
        """Set payments aside when an operation begins, and release them when it is done."""
        if is_done:
            self._new_from_s = time.monotonic() + self._settle_s
            for _, kind in self._set_aside:
                self._wanted[_Group(kind, is_earlier=True)] = _EARLIER
                self._wanted[_Group(kind, is_earlier=False)] = NEW_IN_SAMPLE
            return
        self._wanted.clear()
        for number, by_type in self._remembered.items():
            # Twice its share, because another terminal may have none, or get no turn.
            share = math.ceil(2 * _EARLIER / len(self._remembered))
            for kind, originals in by_type.items():
                chosen = self._random.sample(originals, min(share, len(originals)))
                self._set_aside[number, kind] = deque(chosen)
                for original in chosen:
                    originals.remove(original)

    def take(self, terminal: int) -> Original | None:
        """Return a payment that this terminal must follow up in its current turn, if any."""
        if not self._wanted:
            return None
        self._turns += 1
        if self._turns < _TURNS_APART:
            return None
        for group, _ in self._wanted.most_common():
            if original := self._take_from(group, terminal):
                self._wanted -= Counter([group])
                self._turns = 0
                return original
        return None

    def _take_from(self, group: _Group, terminal: int) -> Original | None:
        if group.is_earlier:
            originals, from_s = self._set_aside[terminal, group.original_type], -math.inf
        else:
            originals, from_s = self._remembered[terminal][group.original_type], self._new_from_s
        now_s = time.monotonic()
        original = next((each for each in originals if from_s <= each.settled_s <= now_s), None)
        if original:
            originals.remove(original)
        return original
