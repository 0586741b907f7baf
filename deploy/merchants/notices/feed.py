"""Reads the events that are new to an outbox, and their recipients, from the leader."""

from collections.abc import Mapping
from typing import Final

from deploy.clusters.node_client import Control
from deploy.merchants.notices.events import Cursor, Event, advance
from deploy.merchants.registry import download
from node.ledger.registry import Head, Merchant, read_head
from node.ledger.tables import Table
from node.ledger.windows import Revision, Windows, decode_revision, decode_windows, revision_key

BACKFILL_MS: Final = 24 * 3600 * 1000
"""A new outbox skips the windows that ended longer ago than this."""


class Feed:
    """Polls the window history, and keeps `merchants` up to date."""

    def __init__(self) -> None:
        self.merchants: Mapping[str, Merchant] = {}
        self._head = Head()

    def poll(self, cursor: Cursor, control: Control) -> tuple[Cursor, list[Event]]:
        """Fetch the service window events since the last poll, and the next `cursor`.

        Raises `ControlError`.
        """
        # Read first, so that a contact registered before an event is certain to receive it.
        reply = control.windows()
        if read_head(control.read_rows) != self._head:
            self._head, registry = download(control.read_rows, terminals=False)
            self.merchants = registry.merchants
        if not self._head.revision:
            return cursor, []
        current = decode_windows(reply.windows)
        later = _revisions(control, cursor.schedule, current)
        if (later[-1].schedule if later else cursor.schedule) != current:
            # It was ordered before log format 4, or a restore has rewound the ledger.
            at_ms = reply.now_ms if cursor.through_ms else self._head.created_ms
            later.append(Revision(at_ms, current))
        after, events = advance(cursor, later, reply.now_ms)
        if not cursor.through_ms:
            since_ms = max(reply.now_ms - BACKFILL_MS, min(self._head.created_ms, reply.now_ms))
            recent = {(w.id, w.start_ms) for w in current.windows if w.end_ms > since_ms}
            events = [
                each
                for each in events
                if each.at_ms >= since_ms or (each.window.id, each.window.start_ms) in recent
            ]
        return after, events


def _revisions(control: Control, after: Windows, last: Windows) -> list[Revision]:
    """Fetch the past revisions of the maintenance schedule after one revision, up to another."""
    keys = [revision_key(each) for each in range(after.revision + 1, last.revision + 1)]
    rows = control.read_rows(Table.HISTORY, keys)
    return [decode_revision(rows[key]) for key in keys if key in rows]
