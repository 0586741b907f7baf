"""Keeps a restarted node from leading while its site may have missed a takeover (X8). No I/O.

The nodes of a site that has taken over never use the earlier etcd again. A record that one of the
other site writes to our etcd after our start therefore shows that it has not. A waiting node asks
for such a write by saying in its own record that it waits.
"""

from __future__ import annotations

from typing import Final

from coordinator.records import EventRecord, Keys, LastSiteRecord, NodeRecord

RESUME_EVENT: Final = "site-resumed"
"""The event with which an operator confirms that the other site has not taken over."""


def ends_wait(keys: Keys, me: NodeRecord, key: str, value: bytes, *, is_new: bool) -> bool:
    """Whether this value in etcd lets `me` campaign. `is_new`: it was written after our start."""
    if key == keys.last_site:  # a site that is wholly discarded cannot take over
        takeover = LastSiteRecord.from_json(value)
        if takeover is None or takeover.listed or takeover.rejoined:
            return False
        return takeover.site == me.site
    if is_new and key.startswith(keys.events) and (event := EventRecord.from_json(value)):
        return (event.kind, event.site) == (RESUME_EVENT, me.site)
    if is_new and key.startswith(keys.nodes) and (node := NodeRecord.from_json(value)):
        return node.site != me.site or (node.node != me.node and not node.is_waiting)
    return False
