"""Follows changes of the peers' addresses in a node's settings file.

A failed node can thus be replaced at a new address without restarting the survivors, which may be
the last quorum. All other settings, including the list of peers, are read only at startup.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Final

from coordinator.runtime.settings import SettingsError
from node.settings import Peer, load

RELOAD_INTERVAL_S: Final = 1.0


async def watch_peer_addresses(
    path: Path, peers: Iterable[Peer], interval_s: float = RELOAD_INTERVAL_S
) -> AsyncIterator[Peer]:
    """Poll the settings file, and yield each of `peers` whenever its addresses change.

    An unusable file changes nothing.
    """
    known = {(peer.node, peer.site): _peer_addresses(peer) for peer in peers}
    while True:
        await asyncio.sleep(interval_s)
        try:
            settings = await asyncio.to_thread(load, path)
        except SettingsError:
            continue
        for peer in settings.others:
            if known.get((peer.node, peer.site)) not in (None, _peer_addresses(peer)):
                known[peer.node, peer.site] = _peer_addresses(peer)
                yield peer


def _peer_addresses(peer: Peer) -> tuple[str, ...]:
    """Return a peer's replication, payment and alternative addresses."""
    return peer.replication, peer.terminals, *peer.paths
