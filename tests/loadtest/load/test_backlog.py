"""How the generator starts requests that are late."""

import asyncio
from types import SimpleNamespace

from kessai_client.endpoints import Directory
from loadtest.load.plan import LoadPlan
from loadtest.load.terminal_loop import TerminalLoop


async def test_late_requests_start_in_bursts_that_never_outrun_the_responses(monkeypatch):
    now_ms = 1000.0
    monkeypatch.setattr("loadtest.load.terminal_loop.monotonic_ms", lambda: now_ms)
    plan = LoadPlan(
        run="test",
        nodes=Directory(("127.0.0.1:1",)),
        history="",
        rate=100,
        terminals=200,
        seed=3,
        tag="TEST",
        business_date=20261123,
        duration_s=600,
    )
    turn, first_turns, never = 0, {}, asyncio.Event()

    async def send(call, *_):
        first_turns.setdefault(call.request.terminal, turn)
        await never.wait()

    terminals = TerminalLoop(plan, SimpleNamespace(send=send), lambda _: None, lambda *_: None)
    running = asyncio.create_task(terminals.run())
    await asyncio.sleep(0)
    now_ms += 60_000  # every terminal is late
    while len(first_turns) < 100 and not running.done():
        await asyncio.sleep(0)
        turn += 1
    turns = list(first_turns.values())
    terminals.abandon()
    await running
    assert len(set(turns)) < len(turns) / 4
    assert all(sent_in >= 2 * earlier for earlier, sent_in in enumerate(turns))
