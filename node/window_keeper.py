"""Replaces the service windows, and marks their starts and ends in the log, for both engines."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec

from kessai_wire.control_pb2 import WindowsReply
from node.command_queue import Answer
from node.engine import Overloaded
from node.ledger.admission import Refusal
from node.ledger.commands import Command, control_command
from node.ledger.windows import (
    Windows,
    boundary_command,
    decode_windows,
    schedule_command,
    schedule_events,
)

_WINDOWS_FORMAT: Final = 2
"""The first log format that can store service windows."""


class WindowKeeper:
    """Submits the control commands for service windows. Event loop only.

    `read_windows(refused)` builds the reply with the stored schedule, and `record(kind, detail)`
    logs an event. With `retries_failed_marks`, a boundary whose command fails is submitted again.
    Otherwise that happens only after `forget_boundary`. `logged_ms` returns the newest committed
    timestamp.
    """

    def __init__(
        self,
        *,
        submit: Callable[[Command], asyncio.Future[Answer]],
        read_windows: Callable[[str], Awaitable[WindowsReply]],
        record: Callable[[str, str], None],
        logged_ms: Callable[[], int],
        retries_failed_marks: bool,
    ) -> None:
        self._submit = submit
        self._read_windows = read_windows
        self._record = record
        self._logged_ms = logged_ms
        self._retries_failed_marks = retries_failed_marks
        self._marked_boundary_ms = 0
        self._is_mark_committed = False

    async def replace(
        self, text: bytes, current: Windows, now_ms: int, log_format: int
    ) -> WindowsReply:
        """Replace the `current` windows with those in `text`, or reply with the reason not to."""
        if log_format < _WINDOWS_FORMAT:
            return WindowsReply(refused="the log format is too old: run `kessai upgrade finish`")
        try:
            wanted = decode_windows(text)
        except msgspec.MsgspecError as problem:
            return WindowsReply(refused=str(problem))
        why = current.refusal(wanted, now_ms, log_format)
        if not why and isinstance(await self._submit(schedule_command(wanted)), Refusal):
            why = "the windows were changed concurrently"
        return await self._read_windows(why)

    def mark_boundary(self, windows: Windows, now_ms: int) -> None:
        """Submit a command that records the latest start or end of a window, if that is new.

        The ledger treats another node's copy of the command as a retry.
        """
        if now_ms < self._marked_boundary_ms:  # the time was corrected
            self.forget_boundary()
        boundary_ms = windows.last_edge_ms(now_ms)
        if boundary_ms > self._marked_boundary_ms:
            command = boundary_command(boundary_ms)
        elif self._is_mark_committed and self._logged_ms() < boundary_ms:
            # The boundary was marked before a correction, and the log must now pass it again.
            command = control_command(f"mark.{now_ms}", "")
        else:
            return
        with suppress(Overloaded):  # the next call tries again
            self._submit(command).add_done_callback(self._on_mark_done)
            self._marked_boundary_ms = boundary_ms
            self._is_mark_committed = False

    def forget_boundary(self) -> None:
        """Make the next `mark_boundary` submit its command, because the last one may be lost."""
        self._marked_boundary_ms = 0

    def record_events(self, windows: Windows, key: str, *, changed: bool) -> None:
        """Log the new schedule or the boundary that the control command `key` has applied."""
        for kind, detail in schedule_events(windows, key, changed=changed):
            self._record(kind, detail)

    def _on_mark_done(self, mark: asyncio.Future[Answer]) -> None:
        """Note the result of a boundary's command, and forget the boundary if it is retried."""
        has_failed = mark.cancelled() or mark.exception() is not None
        self._is_mark_committed = not has_failed
        if has_failed and self._retries_failed_marks:
            self.forget_boundary()
