"""Watches what is installed around a node: its build, settings file, disk space and ballast."""

import asyncio
import shutil
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.installation import build_version
from coordinator.runtime.settings import SettingsError
from kessai_wire.control_pb2 import Member, NodeStatus
from node import ballast
from node.settings import Peer, Settings, load, topology_beside

REFRESH_S: Final = 2.0


class HostMonitor:
    """Reads the host's files in a thread, so that a hung disk cannot block a status request."""

    def __init__(self, settings: Settings, settings_file: Path | None) -> None:
        self._settings = settings
        self._settings_file = settings_file
        self._build = build_version()  # now: an upgrade may replace the package under this process
        self._ballast_limit = ballast.read_limit_bytes()
        self._started_s = time.monotonic()
        self._report = NodeStatus()

    def add_to(self, status: NodeStatus) -> None:
        """Fill in the build, uptime, settings and disk space fields of `status`."""
        status.MergeFrom(self._report)
        status.build = self._build
        status.uptime_ms = int((time.monotonic() - self._started_s) * 1000)

    async def run(self) -> None:
        """Periodically reread the settings file and the free disk space, until cancelled."""
        while True:
            await asyncio.to_thread(self.refresh)
            await asyncio.sleep(REFRESH_S)

    def refresh(self) -> None:
        """Read the settings file and the free disk space, and maintain the ballast. May block."""
        report, installed = NodeStatus(), self._settings
        try:
            if self._settings_file is not None:
                installed = load(self._settings_file)
                with suppress(OSError):  # an earlier release installed none
                    report.installed_topology = topology_beside(self._settings_file).read_bytes()
        except SettingsError as problem:
            report.settings_error = str(problem)
        report.pending_settings.extend(pending_settings(self._settings, installed))
        nodes: tuple[Settings | Peer, ...] = (installed, *installed.others)
        report.members.extend(Member(node=each.node, terminals=each.terminals) for each in nodes)
        report.etcd_endpoints.extend(installed.etcd)
        if not self._settings.postgres:  # whose ledger is on another disk
            with suppress(OSError):
                self._add_disk_space(report)
        self._report = report

    def _add_disk_space(self, report: NodeStatus) -> None:
        """Maintain the ballast file, and report it with the free space. Raises `OSError`."""
        folder = Path(self._settings.folder)
        wanted = ballast.wanted_bytes(shutil.disk_usage(folder).total, self._ballast_limit)
        with suppress(OSError):
            report.ballast_bytes = ballast.maintain(folder, wanted)
        report.ballast_missing = report.ballast_bytes < wanted // 2
        usage = shutil.disk_usage(folder)
        report.disk_free_bytes, report.disk_size_bytes = usage.free, usage.total


def pending_settings(running: Settings, installed: Settings) -> list[str]:
    """Return the keys, such as `timings.lease_ms`, whose new values take effect at a restart."""
    if not running.postgres:
        running, installed = _without_peer_addresses(running), _without_peer_addresses(installed)
    return list(_changed_keys(running, installed))


def _without_peer_addresses(settings: Settings) -> Settings:
    """Return a copy of the settings with the peers' addresses blanked and the peers sorted.

    An embedded node follows address changes without a restart.
    """
    peers = (
        msgspec.structs.replace(peer, replication="", terminals="", paths=())
        for peer in sorted(settings.others, key=lambda peer: peer.node)
    )
    return msgspec.structs.replace(settings, others=tuple(peers))


def _changed_keys(old: msgspec.Struct, new: msgspec.Struct) -> Iterator[str]:
    """Yield the dotted name of each field that differs between two structs of one type."""
    for name in old.__struct_fields__:
        before, after = getattr(old, name), getattr(new, name)
        if isinstance(before, msgspec.Struct) and isinstance(after, msgspec.Struct):
            yield from (f"{name}.{key}" for key in _changed_keys(before, after))
        elif before != after:
            yield name
