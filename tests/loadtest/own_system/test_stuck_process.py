"""A library that blocks in C, or a bare `except`, does not let a stuck method be interrupted."""

import subprocess
import sys

import pytest

from tests.waiting import LIMIT_S

WAITS_FOR_A_LOCK = """
import asyncio, sqlite3, sys
from loadtest.own_system.sending import blocking

async def pay():
    for database in [sqlite3.connect(sys.argv[1], timeout=3600) for _ in range(2)]:
        database.execute("BEGIN EXCLUSIVE")

async def main():
    meter = blocking.BlockingMeter()
    meter.install()
    await meter.watch("pay", pay())

blocking.STUCK_S, blocking._GRACE_S = 1, 0.1
asyncio.run(main())
"""


@pytest.mark.soak
def test_method_that_ignores_its_interruption_ends_the_process(tmp_path):
    command = [sys.executable, "-c", WAITS_FOR_A_LOCK, tmp_path / "db"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert done.returncode == 1
    assert "pay blocked the event loop" in done.stderr
