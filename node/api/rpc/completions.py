"""Delivers the events of a gRPC completion queue on the event loop."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any, Final

import grpc._cython.cygrpc as cygrpc

EVENTS_PER_TURN: Final = 96
"""Events handled before other work on the loop, such as heartbeats, gets its turn."""

Tag = Callable[[Any], None]
"""Passed with an operation, and called with the event that completes it."""

_TIMEOUT: Final = cygrpc.CompletionType.queue_timeout


class CompletionPump:
    """Polls a gRPC completion queue and runs the callback (tag) of each event on the loop.

    While there is work the loop polls the queue itself. Only an idle queue is handed to a thread,
    which blocks for the next event, so a busy server does not switch threads.
    """

    def __init__(self, on_turn: Callable[[bool], bool]) -> None:
        """`on_turn` runs after each round of events. It is told whether the queue was emptied, and
        returns whether it started more work."""
        self.queue = cygrpc.CompletionQueue()
        self._on_turn = on_turn
        self._loop = asyncio.get_running_loop()
        self._idle = threading.Lock()  # released to hand the queue to the thread
        self._stopped = False
        self.is_idle = True

    def start(self) -> None:
        """Start the thread that waits for events while the queue is idle."""
        threading.Thread(target=self._wait_for_events, name="grpc-completions", daemon=True).start()

    def stop(self) -> None:
        """Make the gRPC polling thread exit. Call this from the last event's callback."""
        self._stopped = True

    def _wait_for_events(self) -> None:
        """Block on the idle queue in a thread, and hand its next event to the loop."""
        while self._idle.acquire() and not self._stopped:
            self._loop.call_soon_threadsafe(self._process_events, self.queue.poll())

    def _process_events(self, first: Any = None) -> None:
        """Run the callbacks of up to `EVENTS_PER_TURN` events, then yield to the loop."""
        poll = self.queue.poll
        busy = True
        try:
            event = poll(0) if first is None else first
            handled = 0
            while event.completion_type != _TIMEOUT:
                event.tag(event)
                handled += 1
                if handled == EVENTS_PER_TURN:
                    break
                event = poll(0)
            busy = self._on_turn(handled < EVENTS_PER_TURN) or handled > 0
        finally:  # the loop logs an exception, and the other calls carry on
            self.is_idle = not busy
            if busy:
                self._loop.call_soon(self._process_events)
            else:
                self._idle.release()
