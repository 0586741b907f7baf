"""Tracks a store's open views, which decide when the writer may flush the ledger.

A view is a long read transaction. It pins SQLite's write-ahead log, whose pages are not verified
when they are read. Changed ledger rows therefore stay in memory until no view is open and that log
has been checkpointed again.

| view | if another is open | when `limits.held_rows` rows are in memory |
|---|---|---|
| audit or export | waits, then reads at the requested index | is cancelled |
| snapshot | waits | continues in a new view |
| sales page | starts at once, and includes the rows in memory | is cancelled |
| the row scan's long checks | waits, and gives way to a waiting view | is retried later |
| returning free pages | is put off, and gives way to a waiting view | continues later |

If only sales pages delay an overdue flush, another replica serves the next page. A node that
crashes with rows in memory applies their log entries again when it starts.
"""

from collections.abc import Callable
from enum import Enum, auto

from node.storage.errors import SnapshotFailed


class ViewKind(Enum):
    """How a view behaves when another one is wanted at the same time."""

    LONG = auto()
    """Waits until the ledger on disk has reached its index: an audit, export or snapshot."""
    BRIEF = auto()
    """Waits for no other view, and reads the rows that are held in memory too: a sales page."""
    BACKGROUND = auto()
    """Is cancelled as soon as another view waits: the row scan, or a slice of `FreePages`."""


class FlushHold:
    """One view's claim that the ledger on disk stays as it is. Usable from any thread."""

    def __init__(self, kind: ViewKind, on_release: Callable[[FlushHold], None]) -> None:
        self.kind = kind
        self.cancellation = ""
        """Why the reader must close its view now; empty while it may continue."""
        self._on_release = on_release

    def check(self) -> None:
        """Raise `SnapshotFailed` if the view was cancelled."""
        if self.cancellation:
            raise SnapshotFailed(self.cancellation)

    def release(self) -> None:
        """End the hold, after the view's transaction has ended. Idempotent."""
        self._on_release(self)


class OpenViews:
    """The holds of all open views. Only `FlushHold.release` may be called off the writer thread."""

    def __init__(self, on_release: Callable[[], None] = lambda: None) -> None:
        self.is_wal_pinned = False
        """Set by the first view, and cleared by the checkpoint that follows the last one."""
        self.opened = 0
        """How many views there have been."""
        self.on_release = on_release
        self._holds: set[FlushHold] = set()

    def __bool__(self) -> bool:
        return bool(self._holds)

    def hold(self, kind: ViewKind) -> FlushHold:
        """Keep the ledger on disk as it is, until the result is released."""
        hold = FlushHold(kind, self._release)
        self._holds.add(hold)
        self.is_wal_pinned = True
        self.opened += 1
        return hold

    @property
    def are_all_brief(self) -> bool:
        """Whether no open view is of another kind than `BRIEF`."""
        return all(hold.kind is ViewKind.BRIEF for hold in self._holds.copy())

    def cancel(self, reason: str, kind: ViewKind | None = None) -> None:
        """Ask the readers of all views, or of those of one kind, to close them."""
        for hold in self._holds.copy():
            if kind in (None, hold.kind):
                hold.cancellation = reason

    def _release(self, hold: FlushHold) -> None:
        """Forget a hold, and tell the writer."""
        self._holds.discard(hold)
        self.on_release()
