"""The test acquirer as a process, with a node's real link."""

import asyncio
import subprocess
import sys
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from coordinator.runtime.settings import dump
from deploy.acquirer.settings import Settings, change_behaviour
from deploy.acquirer.storage import BOOKS_FILE, iterate_entries
from deploy.tls.authority import generate_ca
from node.acquirers.messages import Kind
from tests.node.acquirers.sockets import SALE, TOKEN, request_of, run_link, write_certificate
from tests.ports import free_addresses
from tests.waiting import LIMIT_S, until_async


@contextmanager
def start_process(settings_file):
    """Start a test acquirer, and kill it at the end of the block."""
    command = [sys.executable, "-m", "deploy.acquirer", "--settings", settings_file]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.soak(ci=True)
async def test_books_and_duplicate_detection_survive_a_kill_with_a_torn_line(tmp_path):
    ca, (address,), folder = generate_ca("bank"), free_addresses(1), tmp_path / "data"
    file = tmp_path / "settings.json"
    tls = write_certificate(tmp_path / "bank", ca)
    file.write_bytes(dump(Settings("bank", address, str(folder), **tls)))
    late = replace(SALE, rrn="00000003C003")
    async with run_link(address, **write_certificate(tmp_path / "node", ca)) as link:
        with start_process(file):
            assert await link.wait_until_up(LIMIT_S)
            first = await link.exchange(SALE, LIMIT_S)
            await link.exchange(request_of(Kind.REVERSAL, late, rrn=late.rrn), LIMIT_S)
            change_behaviour(folder, silence="all")  # a restart ends it
        await until_async(lambda: link.problem)
        with (folder / BOOKS_FILE).open("ab") as books:
            books.write(b'0badc0de {"rrn":"0000')
        with start_process(file) as process:
            assert await link.wait_until_up(LIMIT_S)
            assert await link.exchange(replace(SALE, is_repeat=True), LIMIT_S) == first
            assert (await link.exchange(late, LIMIT_S)).code == "12"
            process.terminate()
            assert await asyncio.to_thread(process.wait, LIMIT_S) == 0
            log = process.stderr.read()
    booked = [(entry.type, entry.response_code) for entry in iterate_entries(folder)]
    assert booked == [("SALE", "00"), ("REVERSAL", "25"), ("SALE", "12")]
    assert "Traceback" not in log
    assert TOKEN not in log + (folder / BOOKS_FILE).read_text()


def test_process_exits_with_2_and_names_a_missing_settings_file(tmp_path):
    with start_process(tmp_path / "missing.json") as process:
        assert "missing.json" in process.stderr.read()
        assert process.wait(LIMIT_S) == 2
