"""The client contract (C2) as a state machine: one `Exchange` takes one request to its answer.

Pure: time and randomness come as arguments, and what to do goes out as data. Each `Send` is
answered with exactly one of `Answered`, `Refused`, `NoAnswer`; each `WaitUntil` with `Woke`, not
before its time.

An exchange never invents a result and never changes its key: whatever is not a definite refusal is
tried again, at any node, until it is heard. Once the deadline has passed the clerk is told, and it
goes on all the same.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from loadtest.client.routing import Compass


@dataclass(frozen=True, slots=True)
class Manner:
    """How patient and how pushy a terminal is; all in milliseconds.

    `attempt_ms` bounds one attempt, or three times what answers took of late, if that is more: who
    asks a busy centre again too soon doubles its work. After two that were not answered in time,
    each gets twice as long as the last. `deadline_ms`, from the first send, is when
    the clerk is told and the fault slip (障害伝票) is written. Waits are drawn from 0 to a bound
    that starts at `backoff_base_ms` and doubles up to `backoff_cap_ms` ("full jitter": the
    terminals of a shop must not come back in step), and up to `resolve_cap_ms` once the slip is
    written. An endpoint that did not answer, and then its site, is passed over for `doubt_ms`.
    Where another node has relayed to a leader that was not reached, it goes on doing so for
    `relayed_ms`, then the leader is tried again.
    """

    attempt_ms: float = 600.0
    deadline_ms: float = 10_000.0
    backoff_base_ms: float = 30.0
    backoff_cap_ms: float = 400.0
    resolve_cap_ms: float = 1_000.0
    doubt_ms: float = 800.0
    relayed_ms: float = 3_000.0


# --- What a shell tells the exchange --------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Begin:
    """Start: the clerk pressed the button."""


@dataclass(frozen=True, slots=True)
class Answered:
    """The centre answered: approved, declined or mismatch. Final."""


@dataclass(frozen=True, slots=True)
class Refused:
    """A definite refusal, such as a field at fault: repeating would not help. Final.

    `for_now`: the service is stopped. What was sent before may still arrive when it is not.
    """

    for_now: bool = False


@dataclass(frozen=True, slots=True)
class NoAnswer:
    """Anything else: a broken connection, a node that cannot settle now (and may name the leader).

    `silent`: the attempt's time ran out, so the endpoint is better left alone for a while. `cut`:
    the connection could not be made, or broke. `outcome_unknown`: false only if a node confirmed
    that this attempt had no effect.
    """

    silent: bool = False
    leader_endpoint: str = ""
    retry_after_ms: float = 0.0
    cut: bool = False
    outcome_unknown: bool = True


@dataclass(frozen=True, slots=True)
class Woke:
    """The wait asked for is over."""


@dataclass(frozen=True, slots=True)
class GiveUp:
    """The terminal is switched off: no further attempts; the result stays unknown."""


Given = Begin | Answered | Refused | NoAnswer | Woke | GiveUp


# --- What the exchange tells its shell ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Send the request to this endpoint and wait at most `timeout_ms`.

    `path`: another address of the same node, to be used in its place. `relay`: ask the node to pass
    the request on to the leader, should it not lead itself.
    """

    endpoint: str
    attempt: int
    timeout_ms: float
    path: str = ""
    relay: bool = False

    @property
    def address(self) -> str:
        """Where to send it."""
        return self.path or self.endpoint


@dataclass(frozen=True, slots=True)
class WaitUntil:
    """Wait for this moment of the shell's clock."""

    at_ms: float


_DOUBLINGS: Final = 3


class Exchange:
    """One request on its way to a final answer. `compass` is the terminal's, shared and updated.

    `slipped`: the deadline has passed unheard. `over`: there is nothing more to do, but to reverse
    the key if `take_back` says so: it was refused for now, and an earlier attempt, which went
    unheard, could yet be settled.
    """

    __slots__ = (
        "_address",
        "_attempts",
        "_began_ms",
        "_compass",
        "_endpoint",
        "_hinted",
        "_in_doubt",
        "_manner",
        "_patient",
        "_relay",
        "_sent_ms",
        "_silences",
        "over",
        "slipped",
        "take_back",
    )

    def __init__(self, compass: Compass, manner: Manner) -> None:
        self._compass = compass
        self._manner = manner
        self._endpoint = self._address = compass.preferred
        self._attempts = 0
        self._began_ms = 0.0
        self._hinted = False
        self._in_doubt = False  # an attempt has had an unknown outcome
        self._patient = False
        self._relay = False
        self._sent_ms = 0.0
        self._silences = 0
        self.slipped = False
        self.take_back = False
        self.over = False

    def step(
        self, given: Given, now_ms: float, random: Callable[[], float]
    ) -> Send | WaitUntil | None:
        """What to do next; None when it is over. `random` draws from [0, 1)."""
        if self.over:
            return None
        match given:
            case Begin():
                self._began_ms = now_ms
                self._endpoint = self._compass.preferred
                return self._send(now_ms)
            case Answered():
                self._answered(now_ms)
            case Refused(for_now):
                self.take_back = for_now and self._in_doubt
            case Woke():
                self._slip_if_due(now_ms)
                return self._send(now_ms)
            case NoAnswer():
                self._in_doubt |= given.outcome_unknown
                self._slip_if_due(now_ms)
                return self._again(given, now_ms, random)
        self.over = True
        return None

    def _answered(self, now_ms: float) -> None:
        took_ms = now_ms - self._sent_ms
        self._compass.took(took_ms)
        self._compass.has_spoken(self._endpoint, self._address)
        if self._relay:
            # Where that took as long, the leader is not out of reach but busy.
            quick = took_ms < self._manner.attempt_ms / 2
            relayed_ms = self._manner.relayed_ms if quick else 0.0
            self._compass.was_relayed(self._endpoint, now_ms, relayed_ms)
        else:
            self._compass.was_answered(self._endpoint)

    def _again(
        self, given: NoAnswer, now_ms: float, random: Callable[[], float]
    ) -> Send | WaitUntil:
        if given.silent or given.cut:
            self._compass.was_missed(self._endpoint, self._address)
            self._compass.was_unreached(self._endpoint, now_ms + self._manner.doubt_ms)
        if given.silent:
            self._silences += 1
            self._compass.was_silent(self._endpoint, now_ms + self._manner.doubt_ms)
        hint = given.leader_endpoint
        if hint:
            self._compass.has_spoken(self._endpoint, self._address)
            self._compass.was_told(hint)
            if not self._relay and not self._compass.reaches(hint, now_ms):
                # It may be well, and cut off from here only: this node may reach it.
                return self._send(now_ms, relay=True)
        # A node that relayed in vain may name itself: it has come to lead meanwhile.
        if hint and self._compass.believes(hint, now_ms):
            # The first hint is followed at once; a hint that led to another hint is a cluster
            # between leaders, where nobody gains from hurry.
            at_once = not self._hinted and given.retry_after_ms <= 0
            self._hinted, self._patient = True, False
            self._endpoint = self._compass.preferred = hint
            if at_once:
                return self._send(now_ms)
        else:
            self._hinted = False
            # A node that asks for patience is the right one, until it asks twice: it may be a
            # leader cut off from its peers. Else try its neighbour.
            self._patient = given.retry_after_ms > 0 and not self._patient
            if not self._patient:
                self._endpoint = self._compass.after(self._endpoint, now_ms)
                self._compass.preferred = self._endpoint
        return WaitUntil(now_ms + self._wait(given, now_ms, random))

    def _wait(self, given: NoAnswer, now_ms: float, random: Callable[[], float]) -> float:
        manner = self._manner
        cap = manner.resolve_cap_ms if self.slipped else manner.backoff_cap_ms
        bound = min(cap, manner.backoff_base_ms * 2.0 ** min(self._attempts - 1, 16))
        wait = max(given.retry_after_ms, random() * bound)
        if not self.slipped:
            wait = min(wait, max(0.0, self._began_ms + manner.deadline_ms - now_ms))
        return wait

    def _send(self, now_ms: float, *, relay: bool = False) -> Send:
        self._attempts += 1
        self._sent_ms = now_ms
        longer = 2.0 ** min(max(0, self._silences - 1), _DOUBLINGS)
        timeout = max(self._manner.attempt_ms * longer, 3 * self._compass.answer_ms)
        if not self.slipped:
            left = self._began_ms + self._manner.deadline_ms - now_ms
            timeout = max(1.0, min(timeout, left))
        self._address = self._compass.address(self._endpoint)
        path = self._address if self._address != self._endpoint else ""
        self._relay = relay or self._compass.wants_relay(self._endpoint, now_ms)
        return Send(self._endpoint, self._attempts, timeout, path, self._relay)

    def _slip_if_due(self, now_ms: float) -> None:
        self.slipped = self.slipped or now_ms >= self._began_ms + self._manner.deadline_ms
