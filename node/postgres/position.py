"""What a transaction reads about the ledger's progress and the server's state. No I/O."""

from node.postgres.durability import ServerSettings
from node.postgres.numbering import Marker, next_floor
from node.timestamps import MAX_CLOCK_AHEAD_MS


class Position(ServerSettings, frozen=True):
    """The result of the statement `read_position`. `index` is 0 if none was drawn.

    `connected` has the name of each replication connection, and `may_skip` says whether the role
    may advance the sequence. `may_delete` says whether it may delete ledger rows, and
    `may_see_standbys` whether it may read how far each standby has got.
    """

    index: int
    last_index: int
    last_stamp_ms: int
    clock_ms: int
    configured_at: str
    connected: tuple[str, ...] = ()
    incarnation: str = ""
    encoded_marker: str = ""
    may_skip: bool = False
    may_delete: bool = False
    may_see_standbys: bool = False

    @property
    def marker(self) -> Marker:
        """Return the stored marker that says from and to which number batch numbering last jumped.

        Numbering jumps ahead after a possible restore, so that reference numbers stay unique.
        """
        return Marker.decode(self.encoded_marker)

    @property
    def highest_index(self) -> int:
        """Return the last batch number used, or the number that numbering jumped to if higher."""
        return max(self.last_index, self.marker.floor)

    def stamp_ms(self, node_clock_ms: int) -> int:
        """Return the database's time for a new batch, capped if far ahead of the node's clock (C3).

        It is at least the last timestamp, and otherwise limited by the node's clock.
        """
        return max(self.last_stamp_ms, min(self.clock_ms, node_clock_ms + MAX_CLOCK_AHEAD_MS))

    def may_be_restored(self, highest_seen: int) -> bool:
        """Whether PostgreSQL was restarted or replaced, or its batch number has gone back.

        Either may mean a restore from a backup, which forgets numbers that were issued.
        """
        return self.marker.incarnation != self.incarnation or highest_seen > self.highest_index

    def next_marker(self, highest_seen: int, node_clock_ms: int) -> Marker:
        """Return a marker that moves batch numbering past any numbers lost in a database restore.

        This keeps receipt reference numbers unique.

        Repeating the call does not skip twice.
        """
        now_ms = max(self.clock_ms, node_clock_ms)
        age_ms = now_ms - (self.last_stamp_ms or self.marker.written_ms or now_ms)
        floor = next_floor(self.highest_index, highest_seen, age_ms)
        return Marker(self.incarnation, self.highest_index, floor, now_ms)
