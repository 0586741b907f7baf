"""Service windows on a single-node leader."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

from node.embedded.replicated_ledger import ReplicatedLedger
from node.engine import OutcomeUnknown, Overloaded, StorageDown
from node.ledger.admission import Refusal, RefusalKind
from node.ledger.apply import Interim
from node.ledger.commands import Command, Receipt, Service, Type
from node.ledger.windows import (
    Act,
    Stop,
    Window,
    Windows,
    decode_windows,
    encode_windows,
    schedule_command,
)
from node.replication.interface import Event
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command

ALL = (Act.PAY, Act.CLOSE, Act.INTERIM)


def at(day: int, clock: str) -> int:
    """Convert a day of May 2017 and a time in Japan to epoch milliseconds."""
    moment = datetime.strptime(f"2017-05-{day} {clock}", "%Y-%m-%d %H:%M:%S.%f")
    return round(moment.replace(tzinfo=timezone(timedelta(hours=9))).timestamp() * 1000)


def window(name: str, start_ms: int, end_ms: int, *services: Service, passes: str = "") -> Window:
    stops = (Stop(start_ms, ALL, services),)
    return Window(name, start_ms, end_ms, stops, passes=(passes,) if passes else ())


START, END = at(29, "03:00:00.0"), at(29, "04:40:00.0")
RENEWAL = window("renewal-1", START, END, Service.E_MONEY, passes="TEST")


def e_money(stan: int, kind: Type = Type.SALE, **fields: object) -> Command:
    """Build an e-money command for 1,080 yen. The default is a sale."""
    return make_command(stan, kind, service=int(Service.E_MONEY), amount_minor=1080, **fields)


async def put(engine: ReplicatedLedger, *windows: Window) -> str:
    """Replace the service windows, and return the reason for a refusal or ""."""
    before = decode_windows((await engine.read_windows()).windows)
    wanted = Windows(before.revision + 1, windows)
    reply = await engine.replace_windows(encode_windows(wanted))
    assert reply.refused or decode_windows(reply.windows) == wanted
    return reply.refused


async def top_up(engine: ReplicatedLedger) -> None:
    """Top up the card that `e_money` charges."""
    answer = await engine.submit(e_money(900, Type.TOP_UP))
    assert isinstance(answer, Receipt), answer


@asynccontextmanager
async def leader_in_window(
    folder: Path, now_ms: int, what: str = "begins"
) -> AsyncIterator[ReplicatedLedger]:
    """Yield a leader after it has logged the window's start."""
    marked = asyncio.Event()

    def on_event(event: Event) -> None:
        if event.detail == f"renewal-1 {what}":
            marked.set()

    async with leading(folder, lambda: now_ms, on_event) as engine:
        await marked.wait()
        yield engine


def code(answer: Receipt | Refusal) -> str:
    return answer.response_code


async def test_C6_service_window_includes_its_start_and_excludes_its_end(tmp_path: Path) -> None:
    async with leading(tmp_path, lambda: START - 1) as engine:
        await put(engine, RENEWAL)
        await top_up(engine)
        sold = e_money(1)
        assert code(await engine.submit(sold)) == "00"
        reversible = e_money(2, Type.TOP_UP)
        await engine.submit(reversible)
    async with leading(tmp_path, lambda: START) as engine:
        refused = await engine.submit(e_money(3))
        assert isinstance(refused, Refusal)
        assert (refused.kind, refused.response_code) == (RefusalKind.SERVICE_RESTRICTED, "91")
        assert dict(refused.facts)["ends_at"] == "2017-05-28T19:40:00Z"
        assert "until 2017-05-29 04:40:00 JST" in refused.message
        assert "現金でお取り扱いください" in refused.message
        assert (await engine.inquire(e_money(3).key)).record is None
        # What other services do, what was answered before, and what ends a thing begun.
        assert code(await engine.submit(make_command(4, amount_minor=4980))) == "00"
        again = await engine.submit(sold)
        assert isinstance(again, Receipt)
        assert again.replayed
        back = e_money(5, Type.REVERSAL, original_key=reversible.key)
        assert code(await engine.submit(back)) == "00"
        assert code(await engine.submit(e_money(6, Type.TOP_UP, terminal_id="TEST1"))) == "00"
    async with leading(tmp_path, lambda: END) as engine:
        assert code(await engine.submit(e_money(3))) == "00"


async def test_close_of_all_services_is_refused_while_a_window_stops_one_of_them(
    tmp_path: Path,
) -> None:
    """A daily close of all services is refused while one of them is stopped for maintenance."""
    async with leading(tmp_path, lambda: START - 1) as engine:
        await put(engine, RENEWAL)
        await top_up(engine)
        for sale in (
            make_command(1, terminal_id="T2", amount_minor=4980),
            e_money(2, terminal_id="T2"),
        ):
            assert code(await engine.submit(sale)) == "00"
    async with leader_in_window(tmp_path, at(29, "03:20:00.0")) as engine:
        assert code(await engine.submit(close(7))) == "91"
        assert isinstance(await engine.read_interim_totals("T2", 0), Refusal)
        assert isinstance(await engine.read_interim_totals("T2", int(Service.CREDIT)), Interim)
        assert code(await engine.submit(close(8, Service.POINT))) == "00"
    async with leading(tmp_path, lambda: at(29, "04:41:00.0")) as engine:
        closed = await engine.submit(close(9))
        assert isinstance(closed, Receipt)
        assert sum(total.count for total in closed.totals) == 2
        assert sum(total.captured_minor for total in closed.totals) == 6060


def test_service_window_allows_daily_closes_from_exempt_terminals() -> None:
    """A service window that blocks daily closes still allows them from exempted terminals."""
    pay = Stop(START, (Act.PAY,), (Service.E_MONEY,))
    stops = (pay, Stop(START, (Act.CLOSE,), (Service.E_MONEY,), passes=("KIOSK",)))
    windows = Windows(1, (Window("renewal-1", START, END, stops),))
    assert windows.find(Act.CLOSE, (), "T1", START)
    assert windows.find(Act.CLOSE, (), "KIOSK-1", START) is None
    assert windows.find(Act.PAY, (Service.E_MONEY,), "KIOSK-1", START)


def close(stan: int, service: int = 0) -> Command:
    """A daily close at terminal T2."""
    key, kind = f"T2.20170529.{stan:06d}.0500", int(Type.CLOSE)
    return Command(key, b"close", "M0001", "T2", service, "", kind, 0, "JPY", 20170529, stan)


async def test_C6_started_window_stays_open_under_a_new_leader_with_a_slow_clock(
    tmp_path: Path,
) -> None:
    """Maintenance that has begun stays in force under a new leader whose clock is behind."""
    async with leading(tmp_path, lambda: START - 1) as engine:
        await put(engine, RENEWAL)
        await top_up(engine)
    async with leader_in_window(tmp_path, START + 1000) as engine:
        assert engine.status().open_windows == ["renewal-1"]
    async with leading(tmp_path, lambda: START - 3000) as engine:
        assert code(await engine.submit(e_money(1))) == "91"


async def test_C6_no_payment_is_refused_after_a_service_window_is_ended_under_load(
    tmp_path: Path,
) -> None:
    async with leading(tmp_path, lambda: START + 1) as engine:
        await put(engine, RENEWAL)
        ends_now = window("renewal-1", START, START + 1, Service.E_MONEY, passes="TEST")
        answers: list[Receipt | Refusal] = []

        async def sell(stan: int) -> None:
            answers.append(await engine.submit(e_money(stan, Type.TOP_UP)))

        async with asyncio.TaskGroup() as tasks:
            for stan in range(1, 301):
                tasks.create_task(sell(stan))
                if stan == 150:
                    await tasks.create_task(sell(301))  # at least one is refused
                    ended = tasks.create_task(put(engine, ends_now))
                if stan == 299:
                    await ended  # at least one follows the change, however slow the disk is
                await asyncio.sleep(0)
        assert ended.result() == ""
        codes = [code(answer) for answer in answers]
        assert codes == sorted(codes, reverse=True), "none is settled before, none refused after"
        assert set(codes) == {"91", "00"}


@pytest.mark.parametrize(
    ("windows", "why"),
    [
        ((), "renewal-1 is active: it can only be ended or extended"),
        ((window("renewal-1", START - 1, END),), "renewal-1 is active"),
        ((RENEWAL, RENEWAL), "two windows have the same id"),
        ((RENEWAL, window("other", END, END)), "other: a window must start before it ends"),
    ],
)
async def test_open_service_window_can_only_be_ended_or_extended(
    tmp_path: Path, windows: tuple[Window, ...], why: str
) -> None:
    """A service window in progress can be extended, but disallowed edits to it are refused."""
    async with leading(tmp_path, lambda: START) as engine:
        await put(engine, RENEWAL)
        assert why in await put(engine, *windows)
        longer = window("renewal-1", START, END + 1200_000, Service.E_MONEY, passes="TEST")
        assert await put(engine, longer) == ""


async def test_C6_window_start_is_logged_later_if_the_queue_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If overload prevents logging the start of maintenance, the leader retries."""
    marked, refused = asyncio.Event(), list[str]()

    def on_event(event: Event) -> None:
        if event.detail == "renewal-1 begins":
            marked.set()

    async with leading(tmp_path, lambda: START, on_event) as engine:
        submit = engine.batcher.submit

        def full_once(command: Command) -> asyncio.Future[Receipt | Refusal]:
            if command.key.startswith("edge.") and not refused:
                refused.append(command.key)
                raise Overloaded()
            return submit(command)

        monkeypatch.setattr(engine.batcher, "submit", full_once)
        await put(engine, RENEWAL)
        await asyncio.wait_for(marked.wait(), 60)
        assert refused == [f"edge.{START}"]


async def test_C6_window_change_gets_its_own_batch_even_behind_a_cancelled_command(
    tmp_path: Path,
) -> None:
    """A maintenance change takes effect before the next payment, even after a cancelled one."""
    async with leading(tmp_path, lambda: START + 1) as engine:
        engine.batcher.submit(e_money(1, Type.TOP_UP)).cancel()
        ordered = engine.batcher.submit(schedule_command(Windows(1, (RENEWAL,))))
        after = engine.batcher.submit(e_money(2, Type.TOP_UP))
        assert isinstance(await ordered, Receipt)
        assert code(await after) == "91"


async def test_C6_second_of_two_concurrent_window_changes_is_refused(tmp_path: Path) -> None:
    """Of two different, simultaneous edits to the maintenance schedule, the second is refused."""
    async with leading(tmp_path) as engine:
        first, other = Windows(1, (RENEWAL,)), Windows(1, (window("other", START, END),))
        replies = await asyncio.gather(
            *(engine.replace_windows(encode_windows(each)) for each in (first, other, first))
        )
        assert [reply.refused for reply in replies] == [
            "",
            "the windows were changed concurrently",
            "",
        ]
        assert decode_windows((await engine.read_windows()).windows) == first


async def test_E6_window_changes_are_refused_until_the_upgrade_is_finished(
    tmp_path: Path,
) -> None:
    """On log format 1, editing the maintenance schedule is refused with advice to upgrade."""
    async with leading(tmp_path, log_format=1) as engine:
        assert "kessai upgrade finish" in await put(engine, RENEWAL)


async def test_malformed_service_window_is_refused_with_its_json_path(tmp_path: Path) -> None:
    async with leading(tmp_path) as engine:
        reply = await engine.replace_windows(b'{"revision":1,"windows":[{"id":"a b"}]}')
        assert "$.windows[0].id" in reply.refused


@pytest.mark.soak(ci=True)
async def test_C6_started_service_stop_still_refuses_payments_if_the_clock_is_behind(tmp_path):
    """A service stopped for maintenance stays stopped under a leader whose clock is behind."""
    stop_ms = at(29, "03:30:00.0")
    async with leading(tmp_path, lambda: START - 1) as engine:
        await put(engine, Window("renewal-1", START, END, (Stop(stop_ms, ALL),)))
    async with leader_in_window(tmp_path, START + 1) as engine:
        assert code(await engine.submit(make_command(1))) == "00"
    async with leader_in_window(tmp_path, stop_ms + 2000, "starts a scheduled stop") as engine:
        assert isinstance(await engine.read_interim_totals("T0001", 0), Refusal)
    async with leading(tmp_path, lambda: stop_ms - 3000) as engine:
        assert code(await engine.submit(make_command(2))) == "91"


@pytest.mark.parametrize("terminal", ["edge", "windows"])
async def test_payment_is_approved_if_its_terminal_id_resembles_an_internal_key(tmp_path, terminal):
    """A terminal id that looks like the key of an internal log entry causes no clash."""
    async with leading(tmp_path) as engine:
        for stan in (1, 2):
            assert code(await engine.submit(make_command(stan, terminal_id=terminal))) == "00"


async def test_exception_while_delivering_receipts_halts_the_replica_with_its_cause(tmp_path):
    def fail(receipts):
        raise ValueError("bad receipt")

    resigned = []
    async with leading(tmp_path, resign=resigned.append) as engine:
        engine.on_receipts = fail
        with pytest.raises(OutcomeUnknown):
            await engine.submit(make_command(1))
        assert "ValueError at Applied: bad receipt" in engine.driver.replica.role.reason
        assert resigned


async def test_leader_whose_store_closes_during_its_takeover_does_not_serve(tmp_path):
    async with leading(tmp_path) as engine:
        await asyncio.to_thread(engine._store.close)
        engine._serving = False  # as before the report that its first entry is applied
        engine.on_step()
        assert not engine._serving


async def test_window_that_is_applied_as_the_store_closes_ends_service(tmp_path):
    async with leading(tmp_path, lambda: START - 1000) as engine:
        applied = asyncio.Queue()
        deliver, engine.on_receipts = engine.on_receipts, applied.put_nowait
        change = asyncio.create_task(put(engine, RENEWAL))
        receipts = await applied.get()
        await asyncio.to_thread(engine._store.close)
        deliver(receipts)
        assert not engine._serving
        with pytest.raises(StorageDown):  # its reply reads the windows back
            await change
