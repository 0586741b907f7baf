"""The last five minutes of a cluster: what was settled, and where it paused.

Plots are SVG paths: the marks stretch with the page, the words beside them do not.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from deploy.operations.service_windows import local
from node.metrics import LATENCY_S

Pair = tuple[str, str]
"""Words in English and in Japanese, of which a page shows one."""

FLOOR_MS: Final = 1.0
CEILING_MS: Final = 10_000.0

SECONDS: Final = 300

_MISSED: Final = 10
"""A pause counts if as many requests would have come in it at the rate before: without anybody who
waits, a quiet night would look like an outage."""

_RATE_S: Final = 30
_LOOKED_AT: Final = 8
_BURST: Final = 1.3
_USUAL_MS: Final = 100.0


@dataclass(frozen=True, slots=True)
class Pause:
    """Nothing was settled in between although requests must have waited."""

    from_ms: int
    to_ms: int

    @property
    def seconds(self) -> float:
        """How long."""
        return (self.to_ms - self.from_ms) / 1000


class Course:
    """Hears of entries and looks, in the order of time, and draws them."""

    def __init__(self) -> None:
        self.last_index = 0
        self._entries: deque[tuple[int, int]] = deque()
        self._waits: dict[int, tuple[float, float]] = {}
        self._counts: dict[str, Sequence[int]] = {}

    def hear(self, entries: Iterable[tuple[int, int, int]]) -> None:
        """Index, stamp and settled requests of entries that came since."""
        for index, stamp_ms, settled in entries:
            if index > self.last_index:
                self.last_index = index
                self._entries.append((stamp_ms, settled))

    def look(self, now_ms: int, node: str, waits: Sequence[int]) -> None:
        """How many requests `node`, which leads, has answered by now, by how long they waited."""
        before, self._counts = self._counts.get(node), {node: waits}
        if before and len(before) == len(waits):
            new = [now - then for now, then in zip(waits, before, strict=True)]
            if sum(new) > 0:
                self._waits[now_ms // 1000] = (_within(new, 0.5), _within(new, 0.99))
        begins_ms = now_ms - SECONDS * 1000
        while self._entries and self._entries[0][0] < begins_ms:
            self._entries.popleft()
        self._waits = {at: each for at, each in self._waits.items() if at * 1000 >= begins_ms}

    # What it says -------------------------------------------------------------------------------

    def rate(self, now_ms: int) -> int:
        """Settled in the last whole second."""
        return self._seconds(now_ms)[-1]

    def waited(self, now_ms: int) -> tuple[float, float] | None:
        """p50 and p99 in ms, of the last seconds; None where nothing was answered."""
        recent = [each for at, each in self._waits.items() if at >= now_ms // 1000 - 3]
        return recent[-1] if recent else None

    def pause(self, now_ms: int, *, settles: bool) -> Pause | None:
        """The longest in which requests waited; None where there was none. As long as somebody
        `settles`, nothing to settle is no pause."""
        stamps = [stamp_ms for stamp_ms, _ in self._entries]
        if len(stamps) < 2:
            return None
        pairs = pairwise(stamps if settles else [*stamps, max(now_ms, stamps[-1])])
        for from_ms, to_ms in heapq.nlargest(_LOOKED_AT, pairs, key=lambda pair: pair[1] - pair[0]):
            since_ms = max(from_ms - _RATE_S * 1000, stamps[0])
            rate = self._settled(since_ms, from_ms) * 1000 / max(1000, from_ms - since_ms)
            if (to_ms - from_ms) * rate < _MISSED * 1000:
                continue
            over = to_ms <= stamps[-1]
            # After a real one all who waited are served at once. Between two loads nobody did.
            at_once = self._settled(to_ms, to_ms + 1000)
            waited = at_once >= _BURST * self._settled(to_ms + 1000, to_ms + 5000) / 4
            if not over or to_ms - from_ms < 1000 or waited:
                return Pause(from_ms, to_ms)
        return None

    def _settled(self, from_ms: int, to_ms: int) -> int:
        return sum(each for stamp_ms, each in self._entries if from_ms <= stamp_ms <= to_ms)

    def _seconds(self, now_ms: int) -> list[int]:
        counts = [0] * SECONDS
        first = now_ms // 1000 - SECONDS
        for stamp_ms, settled in self._entries:
            if 0 <= (place := stamp_ms // 1000 - first) < SECONDS:
                counts[place] += settled
        return counts

    # What is drawn ------------------------------------------------------------------------------

    def plots(self, now_ms: int, pause: Pause | None) -> dict[str, Any]:
        """For the course in templates/console.html; `pause` is the longest."""
        seconds = self._seconds(now_ms)
        most = top_of(seconds, 100)
        first = now_ms // 1000 - SECONDS
        waits = [self._waits.get(first + place) for place in range(SECONDS)]
        holes, flags = [], []
        if pause is not None and pause.seconds * 1000 > _USUAL_MS:
            at = (pause.from_ms / 1000 - first) / SECONDS
            holes = [(round(at * SECONDS, 2), round(pause.seconds, 2))]
            middle = round(100 * (at + pause.seconds / SECONDS / 2), 2)
            flags = [(middle, f"{pause.seconds:.2f} s", pause.seconds < 1)]
        return {
            "seconds": SECONDS,
            "rate": steps(seconds, most),
            "p50": line(each and each[0] for each in waits),
            "p99": line(each and each[1] for each in waits),
            "holes": holes,
            "flags": flags,
            "rate_grid": [(0, f"{most:g}"), (50, f"{most / 2:g}"), (100, "0")],
            "wait_grid": [
                (height(ms), words)
                for ms, words in ((1, "1 ms"), (10, "10 ms"), (100, "0.1 s"), (CEILING_MS, "10 s"))
            ],
            "axis": _axis(now_ms),
            "said": (
                f"Settled a second over five minutes, now {seconds[-1]}",
                f"直近 5 分の決済件数、現在 {seconds[-1]} 件／秒",
            ),
        }


def _within(counts: Sequence[int], share: float) -> float:
    """The bound, in ms, below which this share of the requests was answered."""
    wanted, seen = share * sum(counts), 0
    for bound_s, count in zip((*LATENCY_S, CEILING_MS / 1000), counts, strict=True):
        seen += count
        if seen >= wanted:
            return bound_s * 1000
    return CEILING_MS


def _axis(now_ms: int) -> list[tuple[float, str, str]]:
    """Each whole minute, where it stands in per cent."""
    end = now_ms // 1000
    marks = []
    for place in range(SECONDS + 1):
        at = end - SECONDS + place
        if at % 60 == 0:
            anchor = "start" if place < 6 else "end" if place > SECONDS - 6 else "middle"
            marks.append((round(100 * place / SECONDS, 2), local(at * 1000, "%H:%M"), anchor))
    return marks


def steps(values: Sequence[float], most: float) -> str:
    """An area of one step a value, in a box of len(values) by 100."""
    path = "M0 100"
    for place, value in enumerate(values, start=1):
        path += f"V{100 - 100 * min(value, most) / most:.0f}H{place}"
    return path + "V100Z"


def height(ms: float) -> float:
    """Where a time stands on the logarithmic scale, from the top, of 100."""
    share = math.log10(min(max(ms, FLOOR_MS), CEILING_MS) / FLOOR_MS)
    return round(100 - 100 * share / math.log10(CEILING_MS / FLOOR_MS), 1)


def line(values: Iterable[float | None]) -> str:
    """Times on the logarithmic scale, one unit apart; None breaks the line."""
    path, pen = "", "M"
    for place, value in enumerate(values):
        if value is None:
            pen = "M"
            continue
        path += f"{pen}{place + 0.5:g} {height(value):g}"
        pen = "L"
    return path


def top_of(values: Iterable[float], least: float) -> float:
    """A round number that all of these are below: a scale that does not jump with every one."""
    most = max((least, *values))
    unit = 10.0 ** math.floor(math.log10(most))
    return next(unit * each for each in (1, 2, 4, 10) if unit * each >= most)
