"""Keeps a restarted node from leading while its site may have missed a takeover (X8). No I/O.

The nodes that have taken part in a takeover never use the earlier etcd again. If a majority of the
other site writes to our etcd after our start, that site therefore has not taken over. A waiting
node asks for such writes by saying in its own record that it waits.

One write is enough if it is the leader's, because a waiting node already acknowledges that leader's
entries. Holding the leader key is not enough: a node that has missed a takeover can win it alone.
"""

from typing import Final

from coordinator.configuration import majority
from coordinator.records import EventRecord, Keys, LastSiteRecord, LeaderRecord, NodeRecord

RESUME_EVENT: Final = "site-resumed"
"""The event with which an operator confirms that the other site has not taken over."""


class ColdStart:
    """What the node `me` has heard since it started."""

    def __init__(self, keys: Keys, me: NodeRecord, other_site_size: int) -> None:
        self._keys = keys
        self._me = me
        self._needed = majority(other_site_size)
        self._heard: set[str] = set()
        self._last_key_holder = ""

    def ends_wait(self, key: str, value: bytes, *, is_new: bool) -> bool:
        """Whether this value lets the node campaign. `is_new`: it was written after the start."""
        keys, me = self._keys, self._me
        if key == keys.leader and (holder := LeaderRecord.from_json(value)):
            # A deletion changes nothing: a failover to this site may overtake the leader's answer.
            self._last_key_holder = holder.node
        if key == keys.last_site and (takeover := LastSiteRecord.from_json(value)):
            # The other site cannot take over before its etcd member has rejoined.
            return takeover.site == me.site and not takeover.is_rejoining
        if is_new and key.startswith(keys.events) and (event := EventRecord.from_json(value)):
            return (event.kind, event.site) == (RESUME_EVENT, me.site)
        if is_new and key.startswith(keys.nodes) and (node := NodeRecord.from_json(value)):
            if node.site == me.site:
                return node.node != me.node and not node.is_waiting
            self._heard.add(node.node)
            is_leader = node.is_leading and node.node == self._last_key_holder
            return is_leader or len(self._heard) >= self._needed
        return False
