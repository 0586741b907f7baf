"""Snapshot transfer in the driver (M4): the inputs that the replica receives for each outcome."""

import asyncio
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from node.embedded.snapshots import Progress, Snapshots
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


class SnapshotHarness:
    """A `Snapshots` over a mock store, which records its replica inputs and log messages."""

    def __init__(self) -> None:
        self.store = Mock()
        self.store.make_snapshot.return_value = self.making = Future[SnapshotFile]()
        self.store.snapshot_part.return_value = PART
        self.fetch_file = AsyncMock()
        self.inputs: asyncio.Queue[Input] = asyncio.Queue()
        self.logged: asyncio.Queue[str] = asyncio.Queue()
        self.maker = Snapshots(
            self.store,
            self.fetch_file,
            self.inputs.put_nowait,
            lambda kind, detail: self.logged.put_nowait(detail),
        )

    async def next_input(self) -> Input:
        """Wait for the next input to the replica."""
        return await asyncio.wait_for(self.inputs.get(), 60)


async def test_created_snapshot_is_reported_to_the_replica_with_its_index_and_hash() -> None:
    harness = SnapshotHarness()
    harness.maker.make("b2")
    harness.making.set_result(SnapshotFile(40, 6, b"\4" * 32, PART, 10))
    assert await harness.next_input() == SnapshotMade("b2", 40, 6, b"\4" * 32)


async def test_failed_snapshot_creation_is_logged_but_not_reported_to_the_replica() -> None:
    harness = SnapshotHarness()
    harness.maker.make("b2")
    harness.making.set_exception(OSError("no room"))
    assert (
        await asyncio.wait_for(harness.logged.get(), 60) == "could not be created for b2: no room"
    )
    assert harness.inputs.empty()


async def test_fetched_snapshot_is_verified_then_reported_then_installed() -> None:
    harness = SnapshotHarness()
    words: list[str] = []

    async def fetch(node: str, offer: Offer, part: Path, progress: Progress) -> None:
        for now_s, here in (0, 1_500_000), (100, 2_000_000), (200, 5_500_000):  # it has resumed
            with patch.object(asyncio.get_running_loop(), "time", return_value=now_s):
                progress(here, 6_000_000)
            words.append(harness.maker.progress_text.removeprefix("index 40 from a1: "))

    harness.fetch_file.side_effect = fetch
    harness.maker.fetch("a1", OFFER)
    assert await harness.next_input() == SnapshotFetched(OFFER)
    assert harness.fetch_file.call_args.args[:3] == ("a1", OFFER, PART)
    assert words == [
        "1.5 of 6.0 MB",
        "2.0 of 6.0 MB, about 13 min left to download",
        "5.5 of 6.0 MB, about 25 s left to download",
    ]
    harness.store.check_snapshot.assert_called_once_with(PART, OFFER)
    install = Install(3, 7, 9, OFFER)
    harness.maker.install(install)
    harness.store.install.assert_called_once_with(install, PART)
    assert harness.maker.progress_text == ""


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
    """The replication layer is told when a snapshot download fails or is corrupt."""
    harness = SnapshotHarness()
    harness.fetch_file.side_effect, harness.store.check_snapshot.side_effect = fetching, checking
    harness.maker.fetch("a1", OFFER)
    assert await harness.next_input() == SnapshotMissed(OFFER, str(fetching or checking))


async def test_newer_snapshot_offer_cancels_the_fetch_in_progress() -> None:
    harness = SnapshotHarness()
    ended: asyncio.Queue[Offer] = asyncio.Queue()

    async def stuck(node: str, offer: Offer, part: Path, progress: Progress) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.put_nowait(offer)

    harness.fetch_file.side_effect = stuck
    harness.maker.fetch("a1", OFFER)
    await asyncio.sleep(0)
    harness.maker.fetch("a1", Offer(8, 50, 8, b"\6" * 32))
    assert await asyncio.wait_for(ended.get(), 60) == OFFER
    await harness.maker.stop()
    assert harness.inputs.empty()


async def test_snapshot_install_that_cannot_start_is_reported_as_a_storage_failure() -> None:
    """If a disk error stops a snapshot install from starting, a storage failure is reported.

    Otherwise the next write would acknowledge this one too (D2).
    """
    harness = SnapshotHarness()
    harness.store.snapshot_part.side_effect = OSError("the folder cannot be read")
    harness.maker.install(Install(3, 7, 9, OFFER))
    assert isinstance(await harness.next_input(), StorageFailed)
    harness.store.install.assert_not_called()
