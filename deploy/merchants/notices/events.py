"""Derives the events to broadcast from the history of the service windows. No I/O."""

import enum
from collections.abc import Iterable, Iterator

import msgspec

from deploy.merchants.wording import public_fields
from node.ledger.windows import Revision, Window, Windows
from node.timestamps import MAX_CLOCK_AHEAD_MS


class Kind(enum.StrEnum):
    """What happened to a window."""

    ANNOUNCED = "announced"
    CHANGED = "changed"
    CANCELLED = "cancelled"
    STARTED = "started"
    EXTENDED = "extended"
    ENDED = "ended"
    ROLLED_BACK = "rolled_back"


class Event(msgspec.Struct, frozen=True):
    """An event at the ledger's time `at_ms`, with the window as it was in `revision`."""

    kind: Kind
    at_ms: int
    revision: int
    window: Window

    @property
    def key(self) -> str:
        """Return a deduplication key built from the window id, event type, revision and time.

        It is identical for every notice sender.
        """
        return f"{self.window.id}.{self.kind}.{self.revision}.{self.at_ms}"


class Cursor(msgspec.Struct, frozen=True):
    """All events up to `through_ms`, when `schedule` was in force, have been derived."""

    schedule: Windows = Windows()
    through_ms: int = 0


def advance(cursor: Cursor, later: Iterable[Revision], now_ms: int) -> tuple[Cursor, list[Event]]:
    """Return the new read position, and the maintenance events that occurred since `cursor`.

    `later` are the schedule's revisions after the cursor.
    """
    events: list[Event] = []
    future_ms = now_ms + MAX_CLOCK_AHEAD_MS  # any later time is from before a correction
    if cursor.through_ms > future_ms:
        cursor = Cursor(cursor.schedule, now_ms)
    for revision in later:
        # A revision that was in flight at the last poll is stamped before the cursor.
        at_ms = max(now_ms if revision.at_ms > future_ms else revision.at_ms, cursor.through_ms)
        events += _start_and_end_events(cursor, at_ms)
        events += _schedule_change_events(cursor.schedule, revision, at_ms)
        cursor = Cursor(revision.schedule, at_ms)
    events += _start_and_end_events(cursor, now_ms)
    return Cursor(cursor.schedule, max(now_ms, cursor.through_ms)), events


def _start_and_end_events(cursor: Cursor, until_ms: int) -> list[Event]:
    """Return an event per maintenance start or end after `cursor` and up to `until_ms`."""
    found = [
        Event(kind, at_ms, cursor.schedule.revision, window)
        for window in cursor.schedule.windows
        for kind, at_ms in ((Kind.STARTED, window.start_ms), (Kind.ENDED, window.end_ms))
        if cursor.through_ms < at_ms <= until_ms
    ]
    return sorted(found, key=lambda each: (each.at_ms, each.kind is Kind.STARTED))


def _schedule_change_events(before: Windows, revision: Revision, at_ms: int) -> Iterator[Event]:
    """Compare two maintenance schedules, and yield an event for each window that changed."""
    after, rolled_back = revision.schedule, revision.schedule.rolled_back
    old = {each.id: each for each in before.windows if each.end_ms > at_ms}
    new = {each.id: each for each in after.windows}
    for name, window in (old | new).items():
        due = window if name in new and window.end_ms > at_ms else None
        kind = _classify(old.get(name), due, at_ms)
        if kind and not (kind is Kind.CANCELLED and isinstance(rolled_back, Window)):
            yield Event(kind, revision.at_ms, after.revision, window)
    if isinstance(rolled_back, Window):
        yield Event(Kind.ROLLED_BACK, revision.at_ms, after.revision, rolled_back)


def _classify(old: Window | None, new: Window | None, at_ms: int) -> Kind | None:
    """Classify a change to a service window, such as announced, extended or cancelled.

    None stands for a window that is absent or has ended.
    """
    was_open = old is not None and old.is_open(at_ms)
    if new is None:
        return Kind.ENDED if was_open else Kind.CANCELLED if old else None
    if new.is_open(at_ms) and not was_open:
        return Kind.STARTED
    if old is None:
        return Kind.ANNOUNCED
    if new.end_ms > old.end_ms and new.start_ms == old.start_ms:
        return Kind.EXTENDED
    return None if public_fields(old) == public_fields(new) else Kind.CHANGED
