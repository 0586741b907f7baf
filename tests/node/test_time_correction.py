"""Corrections of the ledger's time, on both engines."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from coordinator.runtime.clocks import wall_ms
from node.acquirers.policy import may_repeat
from node.ledger.admission import Refusal
from node.ledger.clock import corrected_time_in, correction_command
from node.ledger.commands import Service, Type, encode_batch
from node.ledger.tables import OutboxItem
from node.postgres import writer
from node.time_correction import submit_correction
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command
from tests.node.driver.test_windows import END, RENEWAL, START, put, window
from tests.node.engine_faults import PostgresNode
from tests.node.ledger.harness import approved
from tests.node.postgres.nodes import serving
from tests.node.test_engine_contract import DAY_MS
from tests.node.test_engine_contract import node as node
from tests.waiting import LIMIT_S

YEAR_MS = 365 * DAY_MS


@asynccontextmanager
async def with_wrong_time(started, error_ms):
    """Yield an engine that started with a wrong clock, which has been set right since."""
    started.set_clock(error_ms)
    async with started.start() as engine:
        approved(await engine.submit(make_command(1)))
        started.set_clock(0)
        yield engine


async def assert_right_time(engine, stan):
    before_ms = wall_ms()
    receipt = approved(await engine.submit(make_command(stan)))
    assert before_ms - 1 <= receipt.settled_at_ms <= wall_ms() + 1


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS])
async def test_C3_correction_sets_the_time_in_either_direction(node, error_ms):
    async with with_wrong_time(node, error_ms) as engine:
        await put(engine, window("now", wall_ms() - DAY_MS, wall_ms() + DAY_MS, Service.E_MONEY))
        status = engine.status()
        assert status.ledger_skew_ms == pytest.approx(error_ms, abs=DAY_MS)
        assert not status.open_windows
        assert not (await engine.correct_time(wall_ms())).refused
        old = await engine.submit(make_command(1))
        assert old.settled_at_ms == pytest.approx(wall_ms() + error_ms, abs=DAY_MS)
        await assert_right_time(engine, 2)
        assert engine.status().open_windows == ["now"]
        assert isinstance(await engine.read_interim_totals("T1", Service.E_MONEY), Refusal)
        node.set_clock(2 * DAY_MS)  # the guard against jumps works from the new time
        assert (await engine.submit(make_command(3))).settled_at_ms < wall_ms() + DAY_MS
        node.set_clock(0)
    async with node.start() as engine:
        await assert_right_time(engine, 4)


@pytest.mark.soak(ci=True)
async def test_corrected_ledger_passes_an_audit_and_keeps_its_time_in_a_restore(node):
    async with with_wrong_time(node, YEAR_MS) as engine:
        await engine.correct_time(wall_ms())
        assert not (await engine.audit(0)).problem
        backup = await node.back_up(engine)
    node.restore(backup)
    async with node.start() as engine:
        await assert_right_time(engine, 2)


async def test_C3_correction_is_refused_unless_the_callers_clock_agrees(node):
    async with with_wrong_time(node, YEAR_MS) as engine:
        for error_ms in (DAY_MS, -DAY_MS):
            assert "clock of a1" in (await engine.correct_time(wall_ms() + error_ms)).refused
        assert (await engine.read_windows()).now_ms > wall_ms() + DAY_MS


async def test_correction_is_refused_if_the_databases_clock_differs(database, monkeypatch):
    monkeypatch.setattr(writer, "wall_ms", lambda: wall_ms() + DAY_MS)
    async with serving(database) as engine:
        assert "the database" in (await engine.correct_time(wall_ms() + DAY_MS)).refused


async def test_correction_waits_for_the_end_of_an_upgrade():
    reply = await submit_correction(None, {"a1": 1}, caller_ms=1, log_format=8)
    assert "upgrade finish" in reply.refused


@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS])
async def test_every_postgres_node_follows_a_correction_amid_payments(
    database, postgres, tmp_path, monkeypatch, error_ms
):
    clocks = PostgresNode(postgres, tmp_path, monkeypatch)
    clocks.set_clock(error_ms)
    async with serving(database) as first, serving(database, "a2") as second:
        approved(await second.submit(make_command(1)))
        clocks.set_clock(0)
        correction = asyncio.ensure_future(first.correct_time(wall_ms()))
        stan = 2
        while not correction.done():
            approved(await second.submit(make_command(stan)))
            stan += 1
        await assert_right_time(second, stan)
        await assert_right_time(first, stan + 1)


async def test_C6_boundary_is_logged_again_when_the_corrected_time_reaches_it(tmp_path):
    async def wait_until(*, is_stopped):
        async with asyncio.timeout(LIMIT_S):
            while True:
                if isinstance(await engine.read_interim_totals("T1", 0), Refusal) == is_stopped:
                    return
                await asyncio.sleep(0.01)

    now_ms = END - 1
    async with leading(tmp_path, lambda: now_ms) as engine:
        await put(engine, RENEWAL)
        for back_ms in (1, 2):
            await wait_until(is_stopped=True)
            now_ms = END
            await wait_until(is_stopped=False)
            now_ms = END - back_ms
            assert not (await engine.correct_time(now_ms)).refused


def test_payment_of_a_terminal_called_time_is_not_a_correction():
    assert corrected_time_in(encode_batch(START, (correction_command(START),))) == START
    assert corrected_time_in(encode_batch(START, (make_command(1, terminal_id="time"),))) is None


def test_pending_payment_from_before_a_correction_is_not_repeated():
    item = OutboxItem("", START, make_command(1, Type.SALE))
    assert may_repeat(item, True, START - 1)
    assert not may_repeat(item, True, START - DAY_MS)
