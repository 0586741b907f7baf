"""Keeps a signal from stopping a step halfway, and from being lost."""

import _thread
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

_INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGALRM)  # the last is a time limit
_REPEAT_AFTER_S: Final = 0.05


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


@contextmanager
def repeat_if_lost(number: signal.Signals, raised: type[BaseException]) -> Iterator[None]:
    """Send a signal again if Python discards `raised`, the exception of its handler.

    That happens when the handler runs inside a finalizer or a weak reference's callback. Every
    import runs one, and so does the end of a gRPC call. Main thread only.
    """
    report, main_thread = sys.unraisablehook, threading.get_ident()

    def repeat() -> None:
        """Signal the main thread, once it has left the finalizer."""
        time.sleep(_REPEAT_AFTER_S)
        signal.pthread_kill(main_thread, number)

    def repeat_or_report(lost: sys.UnraisableHookArgs) -> None:
        """Handle an exception that Python cannot raise."""
        if lost.exc_type is raised:
            _thread.start_new_thread(repeat, ())  # `Thread` takes locks that may be held here
        else:
            report(lost)

    sys.unraisablehook = repeat_or_report
    try:
        yield
    finally:
        sys.unraisablehook = report


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Make SIGTERM exit with status 0, until a server's event loop takes that signal.

    Without a handler, it would never end process 1 of a container. The handler outlives the block.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with repeat_if_lost(signal.SIGTERM, SystemExit):
        yield


def _raise_first(caught: list[int]) -> None:
    """Pass the first deferred signal, if there is one, to its own handler."""
    if caught:
        signal.raise_signal(caught[0])
