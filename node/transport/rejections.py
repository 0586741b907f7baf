"""Remembers which peers the replication port is rejecting, for the node's status."""

from collections.abc import Callable
from typing import Final

from coordinator.configuration import ReplicaId

FORGET_S: Final = 10.0
"""A rejected peer retries several times a second, so after this long it has stopped."""

_MAX_PEERS: Final = 16


class RejectedPeers:
    """The peers whose latest handshake was rejected. `on_new` is called once per rejected peer."""

    def __init__(self, now_s: Callable[[], float], on_new: Callable[[str], None]) -> None:
        self._now_s = now_s
        self._rejected: dict[ReplicaId, tuple[str, float]] = {}
        self._on_new = on_new

    def record_handshake(self, peer: ReplicaId, reason: str) -> None:
        """Record why a peer was rejected; an empty `reason` means that it was accepted."""
        known = self.current()
        if not reason:
            self._rejected.pop(peer, None)
        elif peer in known or len(known) < _MAX_PEERS:
            self._rejected[peer] = reason, self._now_s()
            if peer not in known:
                self._on_new(reason)

    def current(self) -> dict[ReplicaId, str]:
        """Return the reason for each peer that is still being rejected."""
        since_s = self._now_s() - FORGET_S
        self._rejected = {peer: last for peer, last in self._rejected.items() if last[1] > since_s}
        return {peer: reason for peer, (reason, _) in self._rejected.items()}
