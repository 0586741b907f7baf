"""The test acquirer's server: durability before responses, and changes of behaviour."""

import asyncio
import errno
import os
import random
import threading
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import asdict, replace

from coordinator.runtime.settings import SettingsError, dump
from deploy.acquirer.server import AcquirerServer
from deploy.acquirer.settings import (
    CHANGES_FILE,
    Behaviour,
    Settings,
    change_behaviour,
    load,
    read_changes,
    reset_behaviour,
)
from deploy.acquirer.storage import BooksError, BooksFile, iterate_entries
from node.acquirers import iso8583
from node.acquirers.messages import Kind
from tests.node.acquirers.sockets import SALE, request_of, run_in_background, run_link
from tests.node.acquirers.test_host_profiles import random_profile
from tests.ports import free_addresses
from tests.waiting import LIMIT_S, until_async

OTHER_SALE = replace(SALE, rrn="00000009F009")
ECHO = request_of(Kind.ECHO)


class NodeSocket:
    """A node's end of a connection, which sees responses in the order that they were sent."""

    def __init__(self, reader, writer, serving, events):
        self.reader, self.writer, self.serving, self.events = reader, writer, serving, events

    def send(self, *requests):
        self.writer.write(b"".join(map(iso8583.encode_request, requests)))

    async def receive(self):
        async with asyncio.timeout(LIMIT_S):
            length = int.from_bytes(await self.reader.readexactly(2), "big")
            return iso8583.decode_from_acquirer(await self.reader.readexactly(length))

    async def send_unanswered(self, *requests):
        """Send requests and an echo, and assert that the next response is the echo's."""
        self.send(*requests, ECHO)
        assert (await self.receive()).rrn == ECHO.rrn


@asynccontextmanager
async def connect(folder, **behaviour):
    """Run a test acquirer in this process, and yield a connection to it."""
    (address,), events = free_addresses(1), []
    settings = Settings("bank", address, str(folder), Behaviour(**behaviour), seed=1)
    server = AcquirerServer(settings, lambda kind, *_: events.append(kind))
    async with run_in_background(server.run()) as serving:
        await until_async(lambda: "listening" in events or serving.done())
        reader, writer = await asyncio.open_connection(*address.split(":"))
        try:
            yield NodeSocket(reader, writer, serving, events)
        finally:
            writer.close()


def booked_rrns(folder):
    return [entry.rrn for entry in iterate_entries(folder)]


async def test_payment_is_booked_on_receipt_and_answered_after_the_latency(tmp_path):
    async with connect(tmp_path, latency_ms=3_600_000) as node:
        await node.send_unanswered(SALE)
        assert booked_rrns(tmp_path) == [SALE.rrn]
        change_behaviour(tmp_path, latency_ms=0)
        node.send(OTHER_SALE)
        assert (await node.receive()).rrn == OTHER_SALE.rrn


async def test_jitter_reorders_responses(tmp_path):
    sales = [replace(SALE, rrn=f"{number:012d}") for number in range(20)]
    async with connect(tmp_path, jitter_ms=200) as node:
        node.send(*sales)
        rrns = [(await node.receive()).rrn for _ in sales]
    assert rrns != sorted(rrns) == booked_rrns(tmp_path)


async def test_payment_and_its_duplicate_are_answered_only_after_one_fsync(tmp_path, monkeypatch):
    may_sync, syncs = threading.Event(), []
    async with connect(tmp_path) as node:
        monkeypatch.setattr(os, "fdatasync", lambda _: (syncs.append(1), may_sync.wait(LIMIT_S)))
        try:
            await node.send_unanswered(SALE, OTHER_SALE)
            await until_async(lambda: syncs)
            await node.send_unanswered(SALE)
            await node.send_unanswered()
        finally:
            may_sync.set()
        assert [(await node.receive()).code for _ in range(3)] == ["00"] * 3
    assert len(syncs) == 1


@pytest.mark.parametrize("failing", ["append", "sync"])
async def test_server_stops_without_a_response_when_its_disk_fails(tmp_path, monkeypatch, failing):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    received = []

    async def pay():
        async with connect(tmp_path) as node:
            monkeypatch.setattr(BooksFile, failing, fail)
            node.send(SALE)
            received.append(await node.reader.read(1))

    with pytest.raises(BooksError, match="No space left"):
        await pay()
    assert received == [b""]


@pytest.mark.parametrize(
    ("change", "is_booked"),
    [
        ({"lost_requests": 1}, False),
        ({"lost_responses": 1}, True),
        ({"silence": "payments"}, False),
    ],
)
async def test_payment_gets_no_response_during_a_fault(tmp_path, change, is_booked):
    async with connect(tmp_path) as node:
        change_behaviour(tmp_path, **change)
        await node.send_unanswered(SALE)
        reset_behaviour(tmp_path)
        node.send(OTHER_SALE)
        assert (await node.receive()).rrn == OTHER_SALE.rrn
    assert booked_rrns(tmp_path) == [SALE.rrn] * is_booked + [OTHER_SALE.rrn]


async def test_skipped_echo_does_not_affect_a_sign_on(tmp_path):
    sign_on = replace(request_of(Kind.SIGN_ON), rrn="000000000009")
    async with connect(tmp_path, skipped_echoes=1) as node:
        node.send(ECHO, sign_on)
        assert (await node.receive()).rrn == sign_on.rrn


async def test_server_sends_keep_alives_and_signs_off(tmp_path):
    async with connect(tmp_path, keep_alive_ms=1) as node:
        assert await node.reader.readexactly(4) == bytes(4)
    async with connect(tmp_path, sign_off_ms=1) as node:
        sign_off = await node.receive()
        assert sign_off.is_sign_off
        node.writer.write(sign_off.response_frame)
        await node.send_unanswered()
        assert "invalid-message" not in node.events


@pytest.mark.parametrize("seed", range(3))
async def test_server_speaks_the_profile_of_its_link(tmp_path, seed):
    (address,), events, profile = free_addresses(1), [], random_profile(random.Random(seed))
    settings = Settings("bank", address, str(tmp_path), profile=profile)
    server = AcquirerServer(settings, lambda kind, *_: events.append(kind))
    async with run_in_background(server.run()):
        await until_async(lambda: "listening" in events)
        async with run_link(address, **asdict(profile)) as link:
            assert await link.wait_until_up(LIMIT_S)
            for request in (SALE, request_of(Kind.REFUND)):
                assert (await link.exchange(request, LIMIT_S)).code == "00"


async def test_total_silence_includes_echoes(tmp_path):
    async with connect(tmp_path) as node:
        change_behaviour(tmp_path, silence="all")
        node.send(ECHO, SALE)
        node.writer.write(b"\0\1x")  # logged once the requests before it have been read
        await until_async(lambda: "invalid-message" in node.events)
        change_behaviour(tmp_path, silence="none")
        node.send(OTHER_SALE)
        assert (await node.receive()).rrn == OTHER_SALE.rrn


async def test_changes_accumulate_and_reach_the_books(tmp_path):
    async with connect(tmp_path) as node:
        change_behaviour(tmp_path, decline_rate=1)
        change_behaviour(tmp_path, detects_duplicates=False, remembers_reversals=False)
        node.send(request_of(Kind.REVERSAL), SALE, SALE)
        assert [(await node.receive()).code for _ in range(3)] == ["25", "05", "05"]
    assert booked_rrns(tmp_path) == [SALE.rrn] * 2


async def test_damaged_changes_leave_the_behaviour_as_it_was(tmp_path):
    async with connect(tmp_path, decline_rate=1) as node:
        (tmp_path / CHANGES_FILE).write_bytes(b'{"\xff')
        node.send(SALE)
        assert (await node.receive()).code == "05"


@pytest.mark.parametrize("change", [{"latency": 1}, {"lost_requests": 2}, {"silence": "yes"}])
def test_invalid_change_is_refused_and_not_stored(tmp_path, change):
    with pytest.raises(SettingsError, match=next(iter(change))):
        change_behaviour(tmp_path, **change)
    assert read_changes(tmp_path) == b"{}"


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"address": "198.18.0.1:9"}, "not on loopback"),
        ({"address": "9"}, "host:port"),
        ({"certificate": "bank.pem"}, "`ca`"),
    ],
)
def test_settings_are_refused_for_an_unprotected_or_invalid_address(tmp_path, fields, cause):
    settings = replace(Settings("bank", "127.0.0.1:9", str(tmp_path)), **fields)
    (tmp_path / "bank.json").write_bytes(dump(settings))
    with pytest.raises(SettingsError, match=cause):
        load(tmp_path / "bank.json")


@pytest.mark.parametrize("key", ["refused_nodes", "silent_nodes"])
async def test_cut_line_affects_only_the_nodes_that_it_names(tmp_path, key):
    async with connect(tmp_path, **{key: "a11 a2"}) as node:
        node.send(request_of(Kind.SIGN_ON, terminal="a1"))
        assert (await node.receive()).code == "00"
        change_behaviour(tmp_path, **{key: "a1"})
        node.send(SALE)
        await until_async(lambda: node.events.count("behaviour") == 2)
        if key == "refused_nodes":
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await node.receive()
        else:
            change_behaviour(tmp_path, **{key: ""})
            await node.send_unanswered()
    assert booked_rrns(tmp_path) == []
