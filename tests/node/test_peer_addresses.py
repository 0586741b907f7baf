"""Reloading the peers' addresses."""

from contextlib import aclosing

from msgspec.structs import replace

from coordinator.runtime.settings import SettingsError
from deploy.topology import find
from node.embedded import peer_addresses


async def test_each_address_change_of_a_known_peer_is_reported_once(tmp_path, monkeypatch):
    """The settings watcher yields a known peer once each time its address in the file changes."""
    settings = find("one-site-3node").settings("a1", tmp_path)
    a2, a3 = settings.others
    moved = replace(a3, replication="127.0.0.2:7603")
    changed = (replace(a2, node="a4"), a2, moved)
    files = iter([(a2, a3), None, changed, changed, (a2, a3)])

    def load(path):
        if (others := next(files)) is None:
            raise SettingsError("truncated")
        return replace(settings, others=others)

    monkeypatch.setattr(peer_addresses, "load", load)
    async with aclosing(peer_addresses.watch_peer_addresses(tmp_path, settings.others, 0)) as peers:
        assert [await anext(peers), await anext(peers)] == [moved, a3]
