"""Snapshot transfer in the driver (M4): the inputs that the replica receives for each outcome."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from node.driver import Progress, Snapshots
from node.replication.interface import (
    Input,
    Install,
    SnapshotFetched,
    SnapshotMade,
    SnapshotMissed,
    StorageFailed,
)
from node.replication.messages import Offer
from node.storage import SnapshotDamaged, SnapshotFile

OFFER = Offer(7, 40, 6, b"\4" * 32)
PART = Path("part")


class Stage:
    """A `Snapshots` over a mock store, which records its replica inputs and log messages."""

    def __init__(self) -> None:
        self.store = Mock()
        self.store.make_snapshot.return_value = self.making = Future[SnapshotFile]()
        self.store.snapshot_part.return_value = PART
        self.fetch_file = AsyncMock()
        self.fed: asyncio.Queue[Input] = asyncio.Queue()
        self.said: asyncio.Queue[str] = asyncio.Queue()
        self.maker = Snapshots(
            self.store,
            self.fetch_file,
            self.fed.put_nowait,
            lambda kind, detail: self.said.put_nowait(detail),
        )

    async def hears(self) -> Input:
        """Wait for the next input to the replica."""
        return await asyncio.wait_for(self.fed.get(), 60)


async def test_created_snapshot_is_reported_to_the_replica_with_its_index_and_hash() -> None:
    stage = Stage()
    stage.maker.make("b2")
    stage.making.set_result(SnapshotFile(40, 6, b"\4" * 32, PART, 10))
    assert await stage.hears() == SnapshotMade("b2", 40, 6, b"\4" * 32)


async def test_failed_snapshot_creation_is_logged_but_not_reported_to_the_replica() -> None:
    stage = Stage()
    stage.maker.make("b2")
    stage.making.set_exception(OSError("no room"))
    assert await asyncio.wait_for(stage.said.get(), 60) == "could not be created for b2: no room"
    assert stage.fed.empty()


async def test_fetched_snapshot_is_verified_then_reported_then_installed() -> None:
    stage = Stage()
    words: list[str] = []

    async def fetch(node: str, offer: Offer, part: Path, progress: Progress) -> None:
        progress(1_500_000, 6_000_000)
        words.append(stage.maker.words)

    stage.fetch_file.side_effect = fetch
    stage.maker.fetch("a1", OFFER)
    assert await stage.hears() == SnapshotFetched(OFFER)
    assert stage.fetch_file.call_args.args[:3] == ("a1", OFFER, PART)
    assert words == ["index 40 from a1: 1.5 of 6.0 MB"]
    stage.store.check_snapshot.assert_called_once_with(PART, OFFER)
    install = Install(3, 7, 9, OFFER)
    stage.maker.install(install)
    stage.store.install.assert_called_once_with(install, PART)
    assert stage.maker.words == ""


@pytest.mark.parametrize(
    ("fetching", "checking"),
    [
        (ConnectionError("gone"), None),
        (None, SnapshotDamaged("another hash")),
        (ValueError("nobody thought of it"), None),
    ],
)
async def test_failed_or_damaged_snapshot_fetch_is_reported_as_missed(
    fetching: Exception | None, checking: Exception | None
) -> None:
    stage = Stage()
    stage.fetch_file.side_effect, stage.store.check_snapshot.side_effect = fetching, checking
    stage.maker.fetch("a1", OFFER)
    assert await stage.hears() == SnapshotMissed(OFFER, str(fetching or checking))


async def test_newer_snapshot_offer_cancels_the_fetch_in_progress() -> None:
    stage = Stage()
    ended: asyncio.Queue[Offer] = asyncio.Queue()

    async def stuck(node: str, offer: Offer, part: Path, progress: Progress) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.put_nowait(offer)

    stage.fetch_file.side_effect = stuck
    stage.maker.fetch("a1", OFFER)
    await asyncio.sleep(0)
    stage.maker.fetch("a1", Offer(8, 50, 8, b"\6" * 32))
    assert await asyncio.wait_for(ended.get(), 60) == OFFER
    await stage.maker.stop()
    assert stage.fed.empty()


async def test_snapshot_install_that_cannot_start_is_reported_as_a_storage_failure() -> None:
    """Otherwise the next write would acknowledge this one too (D2)."""
    stage = Stage()
    stage.store.snapshot_part.side_effect = OSError("the folder cannot be read")
    stage.maker.install(Install(3, 7, 9, OFFER))
    assert isinstance(await stage.hears(), StorageFailed)
    stage.store.install.assert_not_called()
