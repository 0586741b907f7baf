"""Finds downtime, as `deploy.downtime` defines it, from what the console can observe.

The console sees commits, but not the terminals. A pause between commits is therefore idle time,
unless one of two observations shows that payments were waiting:

- leadership was interrupted in the middle of steady traffic;
- the leader's latency histogram counted a slow request. If an acquirer may have delayed it, the
  pause must also be too long for the traffic before it.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from deploy.downtime import Wait, longest_stall

Commits = Sequence[tuple[int, int]]
"""The timestamp and request count of each log entry, in order."""

_MIN_SLOW_REQUEST_MS: Final = 200.0
_MIN_ISOLATED_REQUEST_MS: Final = 500.0
"""Outside steady traffic, a shorter wait is ordinary latency, such as that of a cold start."""
_RECENT_MS: Final = 5_000
_MIN_STEADY_REQUESTS: Final = 3
_MAX_MISSED_ARRIVALS: Final = 10
"""Traffic has stopped if this many requests fail to arrive while a leader is serving."""
_RETRY_MS: Final = 1_500
"""A waiting payment completes within this time once a leader serves again."""
_TIMEOUT_MS: Final = 10_000
"""After this time, waiting terminals may have given up."""


@dataclass(frozen=True, slots=True)
class Outage:
    """An interval in which requests were waiting and none was committed."""

    from_ms: float
    to_ms: float

    @property
    def seconds(self) -> float:
        """The outage's duration in seconds."""
        return (self.to_ms - self.from_ms) / 1000

    def overlaps(self, other: Outage) -> bool:
        """Whether the two have some time in common."""
        return self.from_ms < other.to_ms and other.from_ms < self.to_ms


class OutageFinder:
    """Collects the evidence that payments were waiting."""

    def __init__(self) -> None:
        self._first_leader_ms = math.inf
        self._leader: object = None
        self._leader_seen_ms = -math.inf
        self._interruptions: list[tuple[float, float]] = []
        self._slow_requests: list[tuple[float, float, float, float, bool]] = []

    def record_leader(self, asked_ms: int, answered_ms: int, leader: object) -> None:
        """Record which leader a status poll saw, and an interruption if the leader changed.

        `leader` identifies the leader and its epoch, and is None without one.
        """
        if leader is not None:
            if self._first_leader_ms == math.inf:
                self._first_leader_ms = answered_ms
            elif leader != self._leader:
                self._interruptions.append((self._leader_seen_ms, answered_ms))
            self._leader_seen_ms = asked_ms
        self._leader = leader

    def record_slowest(
        self, from_ms: int, to_ms: int, least_ms: float, most_ms: float, *, may_be_acquired: bool
    ) -> None:
        """Remember a polling interval's slowest request, if slow enough to suggest an outage."""
        if least_ms >= _MIN_SLOW_REQUEST_MS:
            self._slow_requests.append((from_ms, to_ms, least_ms, most_ms, may_be_acquired))

    def expire(self, before_ms: int) -> None:
        """Discard the leader changes and slow requests that ended before `before_ms`."""
        self._interruptions = [each for each in self._interruptions if each[1] >= before_ms]
        self._slow_requests = [each for each in self._slow_requests if each[1] >= before_ms]

    def list_outages(
        self, commits: Commits, now_ms: int, *, serving: bool, takeovers_ms: Iterable[int]
    ) -> list[Outage]:
        """Return each payment downtime, longest first, given when leaders took over."""
        found = [
            *self._during_slow_requests(commits),
            *(_during_interruption(commits, *each) for each in self._interruptions),
        ]
        for at_ms in takeovers_ms:
            unobserved = at_ms <= self._first_leader_ms
            if (
                unobserved
                and _count_requests_between(commits, at_ms, at_ms + _RETRY_MS)
                >= _MIN_STEADY_REQUESTS
            ):
                found.append(
                    _during_interruption(commits, _last_commit_before(commits, at_ms), at_ms)
                )
        if not serving:
            from_ms = max(self._leader_seen_ms, _last_commit_before(commits, now_ms))
            if _is_steady(commits, from_ms, now_ms):
                found.append(Outage(from_ms, now_ms))
        # Several observations can show the same outage.
        outages: list[Outage] = []
        for outage in sorted(filter(None, found), key=lambda each: -each.seconds):
            if not any(outage.overlaps(longer) for longer in outages):
                outages.append(outage)
        return outages

    def _during_slow_requests(self, commits: Commits) -> Iterator[Outage]:
        """Yield an outage for each slow request that coincided with a gap between commits."""
        for from_ms, to_ms, least_ms, most_ms, may_be_acquired in self._slow_requests:
            pause = _longest_pause(commits, from_ms - most_ms, to_ms)
            # A pause that is longer than the request can have waited includes idle time.
            includes_idle = pause.to_ms - pause.from_ms > most_ms
            if may_be_acquired:
                missed = _MAX_MISSED_ARRIVALS
                if not includes_idle and _is_steady(commits, pause.from_ms, pause.to_ms, missed):
                    yield pause
            elif least_ms >= _MIN_ISOLATED_REQUEST_MS:
                yield Outage(pause.to_ms - least_ms, pause.to_ms) if includes_idle else pause
            elif not includes_idle and _is_steady(commits, pause.from_ms, pause.to_ms):
                yield pause


def _during_interruption(commits: Commits, from_ms: float, to_ms: float) -> Outage | None:
    """Returns the payment outage during a leader change, or None if no traffic was affected."""
    if from_ms == -math.inf:  # nothing was committed earlier
        return None
    retried = _between(commits, to_ms, to_ms + _RETRY_MS)
    pause = _longest_pause(commits, from_ms, retried[0][0] if retried else to_ms)
    resumed = _count_requests_between(commits, pause.to_ms, pause.to_ms + _RETRY_MS) > 0
    if resumed or pause.to_ms - pause.from_ms >= _TIMEOUT_MS:
        return pause if _is_steady(commits, pause.from_ms, pause.to_ms) else None
    return None


def _longest_pause(commits: Commits, from_ms: float, to_ms: float) -> Outage:
    """Return the longest period without a commit between two times, as an `Outage`.

    The payment must have been waiting throughout the interval.
    """
    waits = [Wait(at_ms, True, at_ms) for at_ms, _ in _between(commits, from_ms, to_ms)]
    duration_ms, start_ms = longest_stall([*waits, Wait(to_ms, True, from_ms)], from_ms, to_ms)
    return Outage(start_ms, start_ms + duration_ms)


def _is_steady(commits: Commits, from_ms: float, to_ms: float, missed: int = 1) -> bool:
    """Whether payments arrived steadily until `from_ms`, so that `missed` were due before `to_ms`.

    Only then does a gap in commits mean downtime rather than idleness.
    """
    recent = _between(commits, from_ms - _RECENT_MS, from_ms)
    requests = sum(count for _, count in recent)
    if requests < _MIN_STEADY_REQUESTS:
        return False
    interval_ms = max(1, recent[-1][0] - recent[0][0]) / (requests - 1)
    lasted = from_ms - recent[-1][0] <= _MAX_MISSED_ARRIVALS * interval_ms
    return lasted and to_ms - from_ms >= missed * interval_ms


def _between(commits: Commits, from_ms: float, to_ms: float) -> Commits:
    """Return the commits with timestamps from `from_ms` to `to_ms`, inclusive."""
    first = bisect_left(commits, from_ms, key=lambda each: each[0])
    return commits[first : bisect_right(commits, to_ms, key=lambda each: each[0])]


def _count_requests_between(commits: Commits, from_ms: float, to_ms: float) -> int:
    """Count the requests committed between two times, inclusive."""
    return sum(count for _, count in _between(commits, from_ms, to_ms))


def _last_commit_before(commits: Commits, at_ms: float) -> float:
    """Return the time of the last commit before `at_ms`, or minus infinity if there is none."""
    position = bisect_left(commits, at_ms, key=lambda each: each[0])
    return commits[position - 1][0] if position else -math.inf
