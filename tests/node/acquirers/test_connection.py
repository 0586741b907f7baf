"""A real link over real sockets, against a scripted acquirer."""

import asyncio
import itertools
import ssl
import subprocess
import sys
from contextlib import asynccontextmanager, closing

import pytest
import uvloop
from msgspec.structs import replace

from coordinator.runtime.settings import SettingsError, dump
from deploy.tls.authority import generate_ca
from deploy.topology import find
from node.acquirers import frame_writer, iso8583
from node.acquirers import link as link_module
from node.acquirers.connection import connect_to_acquirer, create_tls_context
from node.acquirers.framing import add_length_prefix
from node.acquirers.link import CONNECTING
from node.acquirers.messages import InvalidMessage, Response
from node.settings import Acquirer, load
from tests.node.acquirers.sockets import (
    LONGEST_SALE,
    SALE,
    TOKEN,
    run_link,
    settings_for,
    write_certificate,
)
from tests.ports import free_addresses
from tests.waiting import LIMIT_S, until_async

CARD_NUMBER = "4111111111111111"
APPROVAL = Response("0200", SALE.rrn, "00", SALE.amount_minor, "123456")


class ScriptedAcquirer:
    """Accepts sign-ons, and leaves every other message to the test."""

    def __init__(self):
        self.address = free_addresses(1)[0]
        self.received = asyncio.Queue()
        self.writers = []

    async def serve(self, reader, writer):
        self.writers.append(writer)
        try:
            while True:
                length = int.from_bytes(await reader.readexactly(2), "big")
                fields = iso8583.unpack(await reader.readexactly(length))
                if fields["t"] == "0800":
                    writer.write(iso8583.encode_response(Response("0800", "", "00"), fields))
                else:
                    self.received.put_nowait(fields)
        except OSError, asyncio.IncompleteReadError:
            writer.close()

    def send(self, data):
        self.writers[-1].write(data)


@asynccontextmanager
async def run_acquirer(tls=None):
    """Yield a listening `ScriptedAcquirer`."""
    acquirer = ScriptedAcquirer()
    context = tls and create_tls_context(ssl.PROTOCOL_TLS_SERVER, **tls)
    server = await asyncio.start_server(acquirer.serve, *acquirer.address.split(":"), ssl=context)
    try:
        yield acquirer
    finally:
        server.close()
        for writer in acquirer.writers:
            writer.transport.abort()


def approval_frame(changes=None):
    """Return an approval of `SALE` that repeats card data, with some fields replaced."""
    fields = {"t": "0210", "4": "000000001200", "37": SALE.rrn, "38": "123456", "39": "00"}
    return iso8583.pack(fields | {"2": CARD_NUMBER, "63": TOKEN} | (changes or {}))


async def start_sale(link, acquirer):
    """Send `SALE`, and return the task that awaits its response once it has arrived."""
    assert await link.wait_until_up(LIMIT_S)
    sale = asyncio.create_task(link.exchange(SALE, LIMIT_S))
    assert (await acquirer.received.get())["63"] == TOKEN
    return sale


async def wait_for_problem(link):
    """Return why the link's first attempt has failed."""
    await until_async(lambda: link.problem != CONNECTING)
    return link.problem


BAD_FRAMES = {
    "malformed": add_length_prefix(f"0210{TOKEN}{CARD_NUMBER}".encode()),
    "truncated": add_length_prefix(approval_frame({"38": "BAD" * 2})[2:60]),
    "oversized": add_length_prefix(approval_frame({"38": "BAD" * 2}) * 500),
    "unsolicited": approval_frame({"37": CARD_NUMBER[:12]}),
    "other type": approval_frame({"t": "0110", "38": "BADBAD"}),
    "no amount": approval_frame({"4": "0" * 12}),
    "other amount": approval_frame({"4": CARD_NUMBER[:12]}),
    "other currency": approval_frame({"49": "840", "38": "BADBAD"}),
    "bad approval code": approval_frame({"38": "\n=CMD("}),
    "request": iso8583.encode_request(SALE),
}


@pytest.mark.parametrize("name", BAD_FRAMES)
async def test_invalid_message_is_only_counted_and_logged_without_card_data(name):
    log = []
    async with run_acquirer() as acquirer, run_link(acquirer.address, log) as link:
        sale = await start_sale(link, acquirer)
        acquirer.send(BAD_FRAMES[name] + approval_frame())
        assert await sale == APPROVAL
        assert (link.counts, link.problem) == ({"invalid_messages": 1}, "")
        assert len(acquirer.writers) == 1
    assert "ignored a message" in log[-1]
    assert TOKEN not in str(log)
    assert CARD_NUMBER[:6] not in str(log)


async def test_duplicate_response_does_not_replace_the_first():
    log = []
    async with run_acquirer() as acquirer, run_link(acquirer.address, log) as link:
        sale = await start_sale(link, acquirer)
        acquirer.send(approval_frame() + approval_frame({"39": "05"}))
        assert await sale == APPROVAL
        await until_async(lambda: link.counts["late_responses"] == 1)
        assert not link.problem
    assert "duplicate" in log[-1]
    assert TOKEN not in str(log)


async def test_flood_of_messages_leaves_turns_for_other_tasks_and_few_log_lines(monkeypatch):
    monkeypatch.setattr(link_module, "LOG_INTERVAL_S", LIMIT_S)
    log, seen = [], [0]
    async with run_acquirer() as acquirer, run_link(acquirer.address, log) as link:
        sale = await start_sale(link, acquirer)
        acquirer.send(approval_frame() * 2001)
        while seen[-1] < 2000:
            await asyncio.sleep(0)
            seen.append(link.counts["late_responses"])
        await sale
    assert max(after - before for before, after in itertools.pairwise(seen)) < 200
    assert len(log) == 2


@pytest.mark.parametrize(("function", "code"), [("301", "00"), ("001", "00"), ("101", "40")])
async def test_node_responds_to_the_acquirers_network_request(function, code):
    async with run_acquirer() as acquirer, run_link(acquirer.address) as link:
        assert await link.wait_until_up(LIMIT_S)
        request = {"7": "1123010405", "11": "000077", "70": function}
        acquirer.send(iso8583.pack(request | {"t": "0800"}))
        response = await acquirer.received.get()
        assert response.items() >= (request | {"t": "0810", "39": code}).items()
        assert (link.counts, link.problem) == ({}, "")


async def test_node_acknowledges_a_sign_off_and_signs_on_again():
    log = []
    async with run_acquirer() as acquirer, run_link(acquirer.address, log) as link:
        assert await link.wait_until_up(LIMIT_S)
        acquirer.send(iso8583.pack({"t": "0800", "11": "000001", "70": "002"}))
        assert (await acquirer.received.get())["39"] == "00"
        await until_async(lambda: log.count("bank: signed on") == 2)
    assert "signed off" in log[1]


async def test_partial_message_of_a_lost_connection_does_not_affect_the_next_one():
    async with run_acquirer() as acquirer, run_link(acquirer.address) as link:
        sale = await start_sale(link, acquirer)
        acquirer.send(approval_frame()[:20])
        acquirer.writers[-1].close()
        assert await sale is None
        sale = await start_sale(link, acquirer)
        acquirer.send(approval_frame())
        assert await sale == APPROVAL


async def test_frames_of_one_loop_turn_are_written_together():
    class RecordingTransport(list):
        write = list.append

        def is_closing(self):
            return False

        def get_write_buffer_size(self):
            return 0

    transport = RecordingTransport()
    writer = frame_writer.FrameWriter(transport)
    for turn in ((b"a", b"b"), (b"c",)):
        assert all(map(writer.write, turn))
        await asyncio.sleep(0)
    assert transport == [b"ab", b"c"]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("uses_tls", [False, True])
def test_full_write_buffer_refuses_requests_but_keeps_the_connection(
    tmp_path, monkeypatch, uses_tls, run
):
    frame = iso8583.encode_request(LONGEST_SALE) * 1000
    monkeypatch.setattr(iso8583, "encode_request", lambda *_: frame)
    tls = write_certificate(tmp_path / "both", generate_ca("bank")) if uses_tls else {}

    async def send_64_mib(connection):
        for _ in range((64 << 20) // len(frame)):
            connection.send(SALE)
            await asyncio.sleep(0)

    async def check():
        async with run_acquirer(tls or None) as acquirer:
            settings = settings_for(acquirer.address, **tls)
            with closing(await connect_to_acquirer(settings)) as connection:
                (await until_async(lambda: acquirer.writers))[0].transport.pause_reading()
                with pytest.raises(InvalidMessage, match="does not read"):
                    await send_64_mib(connection)
                acquirer.send(approval_frame())
                assert await connection.receive() == APPROVAL

    run(check())


async def test_link_names_a_refused_connection():
    (address,) = free_addresses(1)
    async with run_link(address) as link:
        assert await wait_for_problem(link) == f"cannot connect to {address}: connection refused"


TLS_FAULTS = {
    "other CA": "not issued by a CA in",
    "expired": "certificate has expired",
    "other name": "mismatch",
    "invalid name": "cannot connect",
    "client of other CA": "this node's certificate",
    "client expired": "node.pem expired",
    "no client certificate": "this node's certificate",
    "missing file": "missing.pem cannot be read",
    "empty CA file": "node.ca has no CA certificate",
    "other key": "unencrypted key in",
    "no TLS": "expect TLS",
}


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("fault", TLS_FAULTS)
def test_link_stays_down_and_names_the_cause_of_a_tls_failure(tmp_path, fault, run):
    ca = generate_ca("bank")
    days = {"expired": (-0.001, 1), "client expired": (1, -0.001)}.get(fault, (1, 1))
    server = write_certificate(tmp_path / "bank", ca, days=days[0])
    client = write_certificate(tmp_path / "node", ca, days=days[1])
    other = write_certificate(tmp_path / "other", generate_ca("other"))
    if fault == "empty CA file":
        (tmp_path / "node.ca").write_text("")
    client |= {
        "other CA": {"ca": other["ca"]},
        "other name": {"server_name": "127.0.0.2"},
        "invalid name": {"server_name": ".."},
        "client of other CA": other | {"ca": client["ca"]},
        "no client certificate": {"certificate": "", "key": ""},
        "missing file": {"certificate": str(tmp_path / "missing.pem")},
        "other key": {"key": other["key"]},
        "no TLS": dict.fromkeys(client, ""),
    }.get(fault, {})

    async def check():
        async with run_acquirer(server) as acquirer, run_link(acquirer.address, **client) as link:
            assert TLS_FAULTS[fault] in await wait_for_problem(link)

    run(check())


async def test_link_comes_up_over_tls_once_its_files_are_replaced(tmp_path):
    ca = generate_ca("bank")
    server = write_certificate(tmp_path / "bank", ca, hosts=["bank.test"])
    client = write_certificate(tmp_path / "node", generate_ca("old")) | {"server_name": "bank.test"}
    async with run_acquirer(server) as acquirer, run_link(acquirer.address, **client) as link:
        assert await wait_for_problem(link)
        write_certificate(tmp_path / "node", ca)
        sale = await start_sale(link, acquirer)
        acquirer.send(approval_frame())
        assert await sale == APPROVAL


BANK = Acquirer("bank", "127.0.0.1:9", ("CREDIT",))
VISA = replace(BANK, name="visa", brands=("VISA",))


def write_settings(folder, *acquirers):
    """Write a node's settings file with these acquirers, and return its path."""
    path = folder / "a1.json"
    settings = find("one-site-3node").settings("a1", folder)
    path.write_bytes(dump(replace(settings, acquirers=acquirers)))
    return path


def test_settings_accept_a_brands_acquirer_beside_one_for_any_brand(tmp_path):
    acquirers = (BANK, replace(VISA, address="[::1]:9"))
    assert load(write_settings(tmp_path, *acquirers)).acquirers == acquirers


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"name": "visa"}, "name of its own"),
        ({"brands": ("visa",)}, "visa and bank both take CREDIT payments of visa"),
        ({"address": "198.18.0.1:9"}, "not on loopback"),
        ({"address": "127.bank.test:9"}, "not on loopback"),
        ({"address": "127.0.0.1"}, "host:port"),
        ({"certificate": "node.pem"}, "needs `ca`"),
        ({"ca": "ca.pem", "key": "node.key"}, "needs `certificate`"),
    ],
)
def test_settings_are_refused_for_an_unusable_acquirer(tmp_path, changes, cause):
    with pytest.raises(SettingsError, match=cause):
        load(write_settings(tmp_path, VISA, replace(BANK, **changes)))


@pytest.mark.soak(ci=True)
def test_node_needs_the_extra_only_if_it_has_acquirers(tmp_path):
    program = "import sys; sys.modules['iso8583'] = None; import node.__main__ as m; exit(m.main())"
    command = [sys.executable, "-c", program, write_settings(tmp_path, BANK)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 2  # so every module of a node was imported without the library
    assert "pip install 'pyiso8583" in done.stderr
