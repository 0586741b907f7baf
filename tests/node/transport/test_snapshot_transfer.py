"""Snapshot downloads over real connections: resumption, rate limiting and failures."""

import asyncio
import random
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace as with_fields

from node.storage import SnapshotFile
from node.transport import snapshot_transfer
from node.transport.handshake import Hello, SnapshotRequest
from node.transport.listener import Listener
from node.transport.snapshot_transfer import CHUNK_BYTES, SnapshotRefused, SnapshotSender, fetch
from tests.ports import free_port

REQUEST = SnapshotRequest("c1", "b1", 40, b"\7" * 32)
SIZE = 5 * CHUNK_BYTES + 1234


@pytest.fixture
def ready(tmp_path: Path) -> SnapshotFile:
    """A snapshot file of a little over five chunks."""
    path = tmp_path / "snapshot"
    path.write_bytes(random.Random(7).randbytes(SIZE))
    return SnapshotFile(REQUEST.index, 1, REQUEST.hash, path, SIZE)


@pytest.fixture
def part(tmp_path: Path) -> Path:
    """The path of the partial download."""
    return tmp_path / "part"


class GatedSleep:
    """A fake sleep that returns at once `passes` times, then blocks until opened."""

    def __init__(self, passes: int = 1_000_000) -> None:
        self._passes = passes
        self.slept_s = 0.0
        self.held = asyncio.Event()
        self.open = asyncio.Event()

    async def __call__(self, seconds: float) -> None:
        """Record a sleep without waiting; after the allowed calls, block until `open` is set."""
        self.slept_s += seconds
        self._passes -= 1
        if self._passes < 0:
            self.held.set()
            await self.open.wait()


def kept(path: Path) -> bytes:
    """Read a file's bytes."""
    return path.read_bytes()


@asynccontextmanager
async def serving(
    found: SnapshotFile,
    pauses: GatedSleep | None = None,
    sent: list[int] | None = None,
    bytes_s: int = 10**6,
) -> AsyncIterator[str]:
    """Serve the snapshot `found` at `bytes_s`, and yield the server's address."""

    def find(index: int, chain_hash: bytes) -> SnapshotFile | None:
        """Return the served snapshot if the index and hash match it; otherwise None."""
        return found if (index, chain_hash) == (found.index, found.hash) else None

    def unheard(*what: object) -> None:
        """Fail the test, because the listener should not invoke this callback."""
        raise AssertionError(what)

    told = (sent if sent is not None else []).append
    sender = SnapshotSender(
        lambda: "c1", {"b1", "b2"}, find, bytes_s, told, sleep=pauses or GatedSleep()
    )
    us = Hello("kessai", "c1", "a1", "disk-a1", "a")
    listener = Listener(lambda: us, {}, unheard, unheard, sender.send, on_rejected_peer=unheard)
    port = await listener.listen("127.0.0.1:0")
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await listener.stop()


async def fetched(address: str, part: Path, request: SnapshotRequest = REQUEST) -> list[int]:
    """Download the snapshot, and return the total bytes received after each chunk."""
    here: list[int] = []
    received: list[int] = []
    await fetch(
        address,
        request,
        part,
        progress=lambda now, total: here.append(now),
        on_received=received.append,
    )
    assert not here or here[-1] - sum(received) == here[0] - received[0]
    return here


async def test_snapshot_is_transferred_intact_at_the_configured_rate(
    ready: SnapshotFile, part: Path
) -> None:
    sent: list[int] = []
    pauses = GatedSleep()
    async with serving(ready, pauses, sent) as address:
        assert await fetched(address, part) == [min(n * CHUNK_BYTES, SIZE) for n in range(1, 7)]
    assert kept(part) == kept(ready.path)
    assert sum(sent) == SIZE
    assert pauses.slept_s == pytest.approx(SIZE / 10**6)  # never more than its bytes a second


async def test_slow_transfer_sends_something_every_second(ready: SnapshotFile, part: Path) -> None:
    sent: list[int] = []
    async with serving(ready, sent=sent, bytes_s=100_000) as address:
        await fetched(address, part)
    assert max(sent) == 100_000
    assert kept(part) == kept(ready.path)


async def test_interrupted_snapshot_download_resumes_at_its_offset(
    ready: SnapshotFile, part: Path
) -> None:
    pauses = GatedSleep(passes=2)
    async with serving(ready, pauses) as address:
        fetching = asyncio.create_task(fetched(address, part))
        await pauses.held.wait()
    with pytest.raises(ConnectionError):
        await fetching
    here = len(kept(part))
    assert 0 < here <= 3 * CHUNK_BYTES
    sent: list[int] = []
    async with serving(ready, sent=sent) as address:
        await fetched(address, part)
        assert sum(sent) == SIZE - here
        assert kept(part) == kept(ready.path)
        assert await fetched(address, part) == []  # all there already
        assert sum(sent) == SIZE - here


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (with_fields(REQUEST, cluster_id="c2"), "'c2'"),
        (with_fields(REQUEST, cluster_id=""), "check its settings"),
        (with_fields(REQUEST, node="z9"), "no node 'z9'"),
        (with_fields(REQUEST, index=41), "index 41 is no longer available"),
        (with_fields(REQUEST, hash=b"\0" * 32), "index 40 is no longer available"),
    ],
)
async def test_snapshot_request_is_refused_for_an_unknown_cluster_node_or_snapshot(
    request_: SnapshotRequest, expected: str, ready: SnapshotFile, part: Path
) -> None:
    async with serving(ready) as address:
        with pytest.raises(SnapshotRefused, match=expected):
            await fetched(address, part, request_)


async def test_concurrent_snapshot_requests_are_both_served(
    ready: SnapshotFile, tmp_path: Path
) -> None:
    pauses = GatedSleep(passes=0)
    async with serving(ready, pauses) as address:
        first = asyncio.create_task(fetched(address, tmp_path / "b1"))
        await pauses.held.wait()
        second = asyncio.create_task(
            fetched(address, tmp_path / "b2", with_fields(REQUEST, node="b2"))
        )
        pauses.open.set()
        await asyncio.gather(first, second)
    for node in ("b1", "b2"):
        assert kept(tmp_path / node) == kept(ready.path)


async def test_request_that_waits_for_its_turn_is_dropped_but_a_long_transfer_is_not(
    ready: SnapshotFile, part: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = GatedSleep(passes=0)
    sender = SnapshotSender(lambda: "c1", {"b1"}, lambda *_: ready, 1e6, Mock(), sleep=pauses)
    first, second = (
        Mock(drain=AsyncMock(), wait_closed=AsyncMock(), is_closing=lambda: False) for _ in range(2)
    )
    monkeypatch.setattr("node.transport.snapshot_transfer.STALLED_S", 0.01)
    sending = asyncio.create_task(sender.send(REQUEST, first))
    await pauses.held.wait()
    await sender.send(REQUEST, second)
    assert (second.write.called, second.transport.abort.called) == (False, True)
    pauses.open.set()
    await sending
    assert sum(len(call.args[0]) for call in first.write.call_args_list) > SIZE


@pytest.mark.soak(ci=True)
async def test_snapshot_download_times_out_if_the_sender_stalls(
    ready: SnapshotFile, part: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "STALLED_S", 1.0)
    async with serving(ready, GatedSleep(passes=1)) as address:
        with pytest.raises(TimeoutError, match=f"no data from {address}"):
            await fetched(address, part)
    assert kept(part) == kept(ready.path)[: 2 * CHUNK_BYTES]


async def test_snapshot_download_fails_if_the_peer_is_down_or_the_file_is_missing(
    ready: SnapshotFile, part: Path
) -> None:
    nobody = f"127.0.0.1:{free_port()}"
    with pytest.raises(ConnectionRefusedError, match=re.escape(nobody.partition(":")[2])):
        await fetched(nobody, part)
    ready.path.unlink()
    async with serving(ready) as address:
        with pytest.raises(ConnectionError, match="ended after byte 0"):
            await fetched(address, part)


async def test_snapshot_download_reports_a_full_disk(
    ready: SnapshotFile, part: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(ready) as address:
        with pytest.raises(OSError, match="No space left"):
            await fetched(address, Path("/dev/full"))
        monkeypatch.setattr("node.storage.errors.free_bytes", lambda folder: 1000)
        with pytest.raises(OSError, match="the disk is full"):
            await fetched(address, part)
    assert kept(part) == b""
