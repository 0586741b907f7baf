"""Runs the real terminals, pool and verdict of `retries` in this process."""

import asyncio
import math
import sys
import time
from itertools import count

import pytest

from loadtest.client.history import gathered
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.evaluation import evaluate_run, prepare_run
from loadtest.drills.verdict.summary import RunSummary
from loadtest.evidence.charges import Charges, Kind, Listing
from loadtest.evidence.events import SituationsPlanned
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.target import RunTarget
from loadtest.load.plan import NO_NODES, LoadPlan, Stop, SystemPlan
from loadtest.load.terminal_loop import TerminalLoop
from loadtest.own_system.sending import provoker, terminals, traffic
from loadtest.own_system.sending.capabilities import list_situations
from loadtest.own_system.sending.loader import load_system
from tests.loadtest.own_system.bank import serving
from tests.loadtest.own_system.shop import PREFIX, TAG
from tests.waiting import LIMIT_S

PAYMENTS = 700


@pytest.fixture
def provoke(tmp_path, in_process, monkeypatch):
    """Send a fixed number of payments as `retries` does, and return the verdict."""
    monkeypatch.setattr(terminals, "redirect_streams", lambda path: None)
    monkeypatch.setattr(sys, "stdout", sys.stdout)
    monkeypatch.setattr(traffic, "LATE_RETRY_S", 0.3)
    monkeypatch.setattr(provoker, "_RETRY_PAUSES_S", (0, 0.01, 0.02))

    async def provoke(bank, policy="retry", *, seed=1, members="", mix=None, **system):
        path = tmp_path / "bank.py"
        with serving(bank, path, policy):
            path.write_text(f"{path.read_text()}\n    timeout_s = 60\n    {members}\n")
            file, _ = load_system(path)
            system = {"situations": list_situations(file), "provoked_share": 1.0} | system
            plan = LoadPlan(
                run="run",
                nodes=NO_NODES,
                history="",
                rate=400,
                terminals=10,
                seed=seed,
                tag=TAG,
                business_date=20270101,
                duration_s=600,
                drain_s=0,
                constant=True,
                mix=mix,
                system=SystemPlan(file, "", **system),
            )
            history = await send(plan)
        listing = Listing(kinds=tuple(Kind))
        rows = bank.charges(PREFIX)
        if bank.trait.startswith("lists its own ids"):
            rows = [(id_, amount) for id_, amount, _ in bank.rows]
        provoke.history = history
        run = prepare_run(
            Thresholds(unserved=10**9, refused_percent=100),
            RunSummary(),
            Evidence(history, (), (), charges=Charges(listing, rows)),
            logged=[SituationsPlanned(plan.system.situations)],
            target=RunTarget.of_system(file, listing),
        )
        return evaluate_run(run)

    return provoke


async def send(plan):
    lines = []
    results = count(1)
    enough = asyncio.Future()

    # Follow-ups wait for `settle_s`, but a busy machine sends its overdue payments in one burst.
    settle_s = plan.system.file.settle_s
    settled_s = math.inf

    def count_result(*_):
        nonlocal settled_s
        if (number := next(results)) == PAYMENTS // 2:
            settled_s = time.monotonic() + 2 * settle_s
        if number >= PAYMENTS and time.monotonic() >= settled_s and not enough.done():
            enough.set_result(None)

    loop = TerminalLoop(plan, None, lines.append, count_result)
    await loop.connect()
    running = asyncio.ensure_future(loop.run())
    async with asyncio.timeout(LIMIT_S):
        await asyncio.wait([enough, running], return_when=asyncio.FIRST_COMPLETED)
    loop.apply(Stop())
    await running
    return gathered(lines)


def wrong_rows(verdict):
    return {result.situation for result in verdict.situation_rows if result.wrong}
