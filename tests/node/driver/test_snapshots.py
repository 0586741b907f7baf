"""Snapshots as the driver sees them (M4): what the core hears, whatever becomes of the file."""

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
    """A Snapshots between a store that says what the test has it say, and what the core was fed."""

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
        """What the core was fed next."""
        return await asyncio.wait_for(self.fed.get(), 60)


async def test_a_snapshot_that_is_made_is_told_with_what_it_bears() -> None:
    stage = Stage()
    stage.maker.make("b2")
    stage.making.set_result(SnapshotFile(40, 6, b"\4" * 32, PART, 10))
    assert await stage.hears() == SnapshotMade("b2", 40, 6, b"\4" * 32)


async def test_one_that_cannot_be_made_is_said_and_nothing_else() -> None:
    stage = Stage()
    stage.maker.make("b2")
    stage.making.set_exception(OSError("no room"))
    assert await asyncio.wait_for(stage.said.get(), 60) == "could not be created for b2: no room"
    assert stage.fed.empty()


async def test_what_was_fetched_is_checked_told_and_installed() -> None:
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
async def test_what_did_not_come_whole_is_missed(
    fetching: Exception | None, checking: Exception | None
) -> None:
    stage = Stage()
    stage.fetch_file.side_effect, stage.store.check_snapshot.side_effect = fetching, checking
    stage.maker.fetch("a1", OFFER)
    assert await stage.hears() == SnapshotMissed(OFFER, str(fetching or checking))


async def test_a_later_offer_ends_the_fetching_of_the_one_before() -> None:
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


async def test_a_write_that_cannot_be_begun_is_a_failed_write() -> None:
    """Else the next write would vouch for this one, too (D2)."""
    stage = Stage()
    stage.store.snapshot_part.side_effect = OSError("the folder cannot be read")
    stage.maker.install(Install(3, 7, 9, OFFER))
    assert isinstance(await stage.hears(), StorageFailed)
    stage.store.install.assert_not_called()
