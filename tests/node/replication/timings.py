"""The timings of the protocol tests, which are those of a node with default settings."""

from msgspec.structs import replace

from node.embedded.wiring import core_timings
from node.replication import Timings
from node.settings import Limits
from node.settings import Timings as NodeTimings


def default_timings(**changes: int) -> Timings:
    """Return the replication timings of a node with default settings, with some changed."""
    limits = Limits(log_keep_entries=changes.get("log_keep_entries", Limits().log_keep_entries))
    return replace(core_timings(NodeTimings(), limits), **changes)
