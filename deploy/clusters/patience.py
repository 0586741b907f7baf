"""How long a command that changes a cluster waits for etcd, and what it knows of its effect.

Within `patiently`, every request to etcd is repeated until etcd has been silent for the timeout.
All requests share that time, so ten of them wait no longer than one. Only an answer renews it,
which lets a command run for an hour, or wait at a prompt. Outside, a request is sent once.

A command calls `begin_change` before it first changes anything, and `confirm_change` once the
change is certain. A write to etcd calls the former by itself (`patient_etcd`).
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from coordinator.keyvalue import EtcdRequestError, Unavailable

TIMEOUT_S: float = 15.0
"""Outlasts several elections in etcd."""

BRIEF_TIMEOUT_S: float = 5.0
"""For work that goes ahead without etcd, and may be the repair of etcd. Outlasts one election."""

RETRY_DELAY_S: float = 0.2


class Effect(Enum):
    """What a command has done to the cluster so far."""

    NONE = auto()
    POSSIBLE = auto()
    """A change has begun, or has been requested without an answer."""
    DONE = auto()


@dataclass(slots=True)
class Patience:
    """The timeout and the effect of one command. `report` is told what it waits for."""

    timeout_s: float = 0.0
    report: Callable[[str], None] = lambda line: None
    silent_s: float = 0.0
    """The time spent on unanswered requests since etcd last answered."""
    effect: Effect = Effect.NONE
    remark: str = ""
    """What the operator must know if the command ends early, although its change is done."""

    @property
    def remaining_s(self) -> float:
        """How much longer etcd may stay silent."""
        return max(0.0, self.timeout_s - self.silent_s)

    def renew_timeout(self) -> None:
        """Forget the silence so far, because etcd has answered or another one is now awaited."""
        self.silent_s = 0.0

    def record_silence(self, problem: EtcdRequestError, sent_at: float) -> bool:
        """Count a request that has failed since the monotonic `sent_at`; return whether to retry.

        The caller first sleeps for `RETRY_DELAY_S`, which is counted too.
        """
        if not self.timeout_s:
            return False
        if not self.silent_s:
            self.report(f"waiting up to {self.timeout_s:g} s for etcd: {problem}")
        self.silent_s += time.monotonic() - sent_at + RETRY_DELAY_S
        return self.remaining_s > 0


_CURRENT: Final = ContextVar[Patience]("patience")


def current() -> Patience:
    """Return the patience of this thread's command. Outside `patiently`, it has no time."""
    return _CURRENT.get(Patience())


@contextmanager
def patiently(
    timeout_s: float | None = None, report: Callable[[str], None] = lambda line: None
) -> Iterator[Patience]:
    """Repeat this thread's requests to etcd within the block. A timeout of 0 turns that off.

    An inner block belongs to the same command, and only changes its timeout, if it has one.
    """
    patience = _CURRENT.get(Patience(TIMEOUT_S, report))
    outer_timeout_s, token = patience.timeout_s, _CURRENT.set(patience)
    if timeout_s is not None:
        patience.timeout_s = timeout_s
    try:
        yield patience
    finally:
        patience.timeout_s = outer_timeout_s
        _CURRENT.reset(token)


def repeat[Result](
    request: Callable[[], Result], errors: type[EtcdRequestError] = Unavailable
) -> Result:
    """Repeat an idempotent, blocking request to etcd while it raises `errors` and time remains."""
    patience = current()
    while True:
        sent_at = time.monotonic()
        try:
            result = request()
        except errors as problem:
            if not patience.record_silence(problem, sent_at):
                raise
        else:
            patience.renew_timeout()
            return result
        time.sleep(RETRY_DELAY_S)


def begin_change() -> None:
    """Note that the command can no longer say that nothing was changed."""
    patience = current()
    if patience.effect is Effect.NONE:
        patience.effect = Effect.POSSIBLE


def confirm_change(remark: str = "") -> None:
    """Note that the command's change has been made, whatever becomes of its remaining work."""
    patience = current()
    patience.effect, patience.remark = Effect.DONE, remark
