"""Handles SIGTERM and a closed terminal like Ctrl-C."""

import os
import select
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final, NoReturn

from coordinator.runtime.interrupts import repeat_if_lost

_POLL_S: Final = 0.2

_RECEIVED: Final[set[int]] = set()
"""The stop signals so far. A service manager sends only one, and a library may swallow it."""


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Makes SIGINT and SIGTERM raise `KeyboardInterrupt` within the block. Main thread only.

    A shell without job control starts `command &` with SIGINT ignored, which children inherit.
    Handlers are reset on exec, so installing one also restores the default for child processes.

    The first SIGHUP interrupts too, unless it is ignored, as under `nohup`.
    """

    def interrupt(number: int, frame: FrameType | None) -> None:
        """Handle SIGTERM by raising SIGINT in this process."""
        _RECEIVED.add(number)
        signal.raise_signal(signal.SIGINT)  # asyncio installs its own SIGINT handler

    def hang_up(number: int, frame: FrameType | None) -> None:
        """Interrupt once: both the shell and the kernel report a closed terminal."""
        outlive_terminal()
        interrupt(number, frame)

    handlers = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: interrupt}
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        handlers[signal.SIGHUP] = hang_up
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        with repeat_if_lost(signal.SIGINT, KeyboardInterrupt):
            yield
    finally:
        _RECEIVED.clear()
        for number, handler in before.items():
            signal.signal(number, handler)


def wait_for_interrupt() -> NoReturn:
    """Sleep until a stop signal, and raise `KeyboardInterrupt`. Needs `interrupt_on_signals`.

    One endless wait would miss a signal that arrives just before it, or that another thread takes.
    """
    while not _RECEIVED:
        time.sleep(_POLL_S)
    raise KeyboardInterrupt


def outlive_terminal() -> None:
    """Let the command finish even if its terminal has closed, or closes later. Main thread only."""
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: _discard_closed_outputs())
    _discard_closed_outputs()


def hang_up_on_error(log: Callable[[str], None], descriptor: int) -> Callable[[str], None]:
    """Wrap `log`, so that the loss of the reader of `descriptor` acts like a closed terminal."""

    def log_or_hang_up(text: str) -> None:
        """Print a line, on any thread."""
        with suppress(OSError):  # a command's own streams never raise
            log(text)
        if _discard_closed_outputs((descriptor,)):
            os.kill(os.getpid(), signal.SIGHUP)

    return log_or_hang_up


def _discard_closed_outputs(descriptors: tuple[int, ...] = (1, 2)) -> bool:
    """Discard each output whose reader is gone, so that printing cannot fail. Say if any was."""
    outputs = select.poll()
    for descriptor in descriptors:
        outputs.register(descriptor, select.POLLHUP)
    closed = outputs.poll(0)
    for descriptor, _ in closed:
        _discard_output(descriptor)
    return bool(closed)


def _discard_output(descriptor: int) -> None:
    """Redirect an output to the null device."""
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), descriptor)
