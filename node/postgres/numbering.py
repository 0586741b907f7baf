"""Keeps batch indexes, and with them RRNs, from repeating after a restore. No I/O.

A restore rewinds everything in the database, and from the inside a storage snapshot looks like a
restart. The ledger therefore has a `Marker` that names the server process and the tables on which
the sequence was last known to be safe. On any others, the first node to commit skips the indexes
that could have been drawn since the ledger's last timestamp, and all that it has seen itself.
"""

from contextlib import suppress
from typing import Final

import msgspec

MAX_INDEX: Final = 16**9 - 1

SKIP_PER_S: Final = 1024
"""The highest average rate of all nodes' batches that a skip covers without other evidence."""

SKIP_MARGIN: Final = 2**20
"""Covers bursts, wrong clocks, and the batches that a node has not seen yet."""

SKIP_MAX: Final = 2**30
"""Limits what a long shutdown or a wrong clock can cost."""

INCARNATION: Final = b"""concat_ws('/',
    extract(epoch FROM pg_postmaster_start_time()),
    (SELECT oid FROM pg_database WHERE datname = current_database()),
    pg_relation_filenode('kessai.writer'))"""
"""An SQL expression that changes with every restart, failover and restore."""

# The marker is a row of `ledger` outside the ledger's tables, so earlier releases ignore it.
READ_MARKER: Final = b"""coalesce(
    (SELECT encode(value, 'hex') FROM kessai.ledger WHERE tab = 'engine' AND key = 'numbering'), '')
"""
_WRITE_MARKER: Final = b"""
INSERT INTO kessai.ledger (tab, key, value) VALUES ('engine', 'numbering', decode('%b', 'hex'))
ON CONFLICT (tab, key) DO UPDATE SET value = excluded.value
"""


class Marker(msgspec.Struct, frozen=True):
    """The last skip: no index after `resumed_after`, up to `floor`, is used in this history."""

    incarnation: str = ""
    resumed_after: int = 0
    floor: int = 0
    written_ms: int = 0

    @classmethod
    def decode(cls, text: str) -> Marker:
        """Parse a marker, which says where batch numbering resumed, from hex-encoded JSON.

        The text is the result of `READ_MARKER`.

        A missing or damaged one matches no incarnation.
        """
        with suppress(msgspec.MsgspecError, ValueError):
            return msgspec.json.decode(bytes.fromhex(text), type=cls)
        return cls()

    def to_sql(self) -> bytes:
        """Return the SQL that saves this marker, which says where batch numbering resumed."""
        return _WRITE_MARKER % msgspec.json.encode(self).hex().encode()

    def has_skipped(self, index: int) -> bool:
        """Whether `index` is one of the batch numbers left unused when numbering jumped ahead.

        Numbering jumps ahead after a possible restore from a backup.
        """
        return self.resumed_after < index < self.floor


def next_floor(known: int, highest_seen: int, age_ms: int) -> int:
    """Return a batch number safely above any that a database used before it was restored.

    `known` is the database's highest index, `age_ms` the time since its last commit, and
    `highest_seen` the highest index that the node remembers. Near the end of the range, a skip
    takes at most half of what is left, so that it never stops payments by itself.
    """
    highest = max(known, highest_seen)
    estimate = known + min(max(0, age_ms) * SKIP_PER_S // 1000, SKIP_MAX)
    return min(max(estimate, highest) + SKIP_MARGIN, (highest + MAX_INDEX) // 2)
