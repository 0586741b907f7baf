"""Defers the signals that interrupt a command, around steps that must not stop halfway."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

_INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGALRM)  # the last is a time limit


@contextmanager
def interrupts_held() -> Iterator[None]:
    """Defer the interrupts until the block exits. Only the main thread can be interrupted."""
    caught: list[int] = []
    with ExitStack() as held:
        if threading.current_thread() is threading.main_thread():
            held.callback(_raise_first, caught)
            for number in _INTERRUPTS:
                before = signal.signal(number, lambda received, _: caught.append(received))
                held.callback(signal.signal, number, before)
        yield


def _raise_first(caught: list[int]) -> None:
    """Pass the first deferred signal, if there is one, to its own handler."""
    if caught:
        signal.raise_signal(caught[0])
