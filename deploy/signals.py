"""Handles SIGTERM like Ctrl-C, regardless of inherited signal dispositions."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Makes SIGINT and SIGTERM raise `KeyboardInterrupt` within the block. Main thread only.

    A shell without job control starts `command &` with SIGINT ignored, which children inherit.
    Handlers are reset on exec, so installing one also restores the default for child processes.
    """

    def interrupt(number: int, frame: FrameType | None) -> None:
        """Handle SIGTERM by raising SIGINT in this process."""
        signal.raise_signal(signal.SIGINT)  # asyncio installs its own SIGINT handler

    handlers = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: interrupt}
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
