"""Concurrent transactions must equal a serial run in index order."""

import asyncio
import itertools
from contextlib import closing

import pytest
from msgspec.structs import replace

from node.ledger import windows
from node.ledger.audit import digest
from node.ledger.commands import Service, Type, newest_format
from node.ledger.contracts import RegistryView
from node.ledger.tables import MemoryStorage
from node.postgres import snapshot
from node.postgres.batch import Work
from node.postgres.errors import CommitInDoubt
from node.postgres.position import Position
from node.postgres.writer import Writer
from tests.node.ledger.days import day
from tests.node.ledger.harness import START_MS, LedgerHarness, approved
from tests.node.postgres.nodes import serving, sql, writer
from tests.waiting import until_async

BLOCKED = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
NO_CREDIT = windows.Window("w", 0, 2**42, (windows.Stop(0, (windows.Act.PAY,), (Service.CREDIT,)),))


@pytest.fixture(autouse=True)
def _on_the_business_date(monkeypatch):
    """Pin the ledger's timestamps to the business date of the test commands."""
    monkeypatch.setattr(Position, "stamp_ms", lambda position, _: START_MS + position.index)


def window_change(revision):
    """Build a window update that stops credit at odd revisions and resumes it at even ones."""
    return windows.schedule_command(windows.Windows(revision, (NO_CREDIT,) * (revision % 2)))


def equals_serial_replay(dsn, history):
    rows = MemoryStorage()
    for work, done in sorted(history, key=lambda each: each[1].position.index):
        index, registry = done.position.index, RegistryView(rows.get)
        if work.run(rows, registry, index, done.stamp_ms, newest_format()) != done.answers:
            return False
    report = snapshot.audit(dsn)
    return (report.ledger_digest, report.problem) == (digest(rows), "")


@pytest.mark.soak(ci=True)
async def test_concurrent_batches_on_four_nodes_equal_a_serial_replay(database):
    batches, revisions, history = enumerate(day(1, 900)), itertools.count(1), []

    async def run(node):
        """Commit batches from the shared queue as one node, and record each result."""
        with closing(writer(database, node)) as own:
            for number, (_, commands) in batches:
                work = Work(commands if number % 15 else [window_change(next(revisions))])
                history.append((work, await own.commit(work)))

    await asyncio.gather(*map(run, "1234"))
    assert len(history) > 100
    assert equals_serial_replay(database, history)


def same_card(harness):
    """Return a top-up as setup, and two sales that together would overdraw the card."""
    sales = [
        harness.command(Service.E_MONEY, Type.SALE, 600, terminal=name) for name in ("T2", "T3")
    ]
    return [harness.command(Service.E_MONEY, Type.TOP_UP)], *sales


def sale_and_close(harness):
    """Return an empty setup, and a sale and a daily close that race at one terminal."""
    return [], harness.command(Service.CREDIT, Type.SALE), harness.command(0, Type.CLOSE)


def two_refunds(harness):
    """Return a sale as setup, and two competing refunds of it from different terminals."""
    sale = harness.command(Service.CREDIT, Type.SALE)
    refund = (Service.CREDIT, Type.REFUND)
    return [sale], *(harness.command(*refund, of=sale.key, terminal=name) for name in ("T2", "T3"))


def window_and_sale(harness):
    """Return an empty setup, and a window change that races with the sale that it would block."""
    return [], window_change(1), harness.command(Service.CREDIT, Type.SALE)


def released_receipt(harness):
    """Return a points claim as setup, and its cancellation racing with a second claim.

    The cancellation names neither the receipt, its terminal, nor the other card.
    """
    sale = harness.command(Service.CREDIT, Type.SALE)
    earn = harness.command(Service.POINT, Type.EARN, of=sale.key, terminal="T2")
    cancel = harness.command(Service.POINT, Type.CANCEL, of=earn.key, terminal="T2")
    again = harness.command(Service.POINT, Type.EARN, of=sale.key, terminal="T3", token="tok-two")
    return [sale, earn], cancel, again


def pause_before_commit(node):
    """Returns two events: the writer sets the first, then waits for the second."""
    paused, resume, commit = asyncio.Event(), asyncio.Event(), node._make_durable

    async def pausing(session, transaction):
        """Signal the pause and wait to be resumed before committing, except for a heartbeat."""
        if transaction.answers:  # not a heartbeat
            paused.set()
            await resume.wait()
        await commit(session, transaction)

    node._make_durable = pausing
    return paused, resume


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("locking", [True, False])
@pytest.mark.parametrize(
    "conflict", [same_card, sale_and_close, two_refunds, window_and_sale, released_receipt]
)
async def test_conflicting_batches_are_serializable_only_with_locking(
    database, monkeypatch, conflict, locking
):
    """Concurrent conflicting batches match a serial order with locks, and fail to without."""
    if not locking and conflict is window_and_sale:
        monkeypatch.setattr(Writer, "_lock_statements", lambda *_: ())
    elif not locking:
        monkeypatch.setattr("node.postgres.writer.row_locks", lambda keys: [])
    before, *racing = conflict(LedgerHarness())
    works = [Work(before), *(Work([command]) for command in racing)]
    with closing(writer(database, "a1")) as one, closing(writer(database, "a2")) as other:
        prepared = await one.commit(works[0])
        paused, resume = pause_before_commit(one)
        first = asyncio.create_task(one.commit(works[1]))
        await paused.wait()
        second = asyncio.create_task(other.commit(works[2]))
        await until_async(lambda: second.done() or sql(database, BLOCKED))
        resume.set()
        history = zip(works, (prepared, await first, await second), strict=True)
    assert equals_serial_replay(database, history) == locking


async def overlapping(dsn, one, first, other, second):
    """Submit a command to one node while another is about to commit, and return both results."""
    paused, resume = pause_before_commit(one._writer)
    early = one.submit(first)
    await paused.wait()
    late = other.submit(second)
    await until_async(lambda: late.done() or sql(dsn, BLOCKED))
    resume.set()
    return await early, await late


async def test_same_key_sent_to_two_nodes_is_charged_once(database):
    sale = LedgerHarness().command(Service.CREDIT, Type.SALE)
    async with serving(database, "a1") as one, serving(database, "a2") as other:
        first, second = await overlapping(database, one, sale, other, sale)
    assert not approved(first).replayed
    assert second == replace(first, replayed=True)
    assert sql(database, "SELECT key, rrn FROM kessai.payments") == [(sale.key, first.rrn)]


async def test_one_balance_is_not_spent_twice_at_two_nodes(database):
    harness = LedgerHarness()
    (top_up,), here, there = same_card(harness)
    async with serving(database, "a1") as one, serving(database, "a2") as other:
        await one.submit(top_up)
        receipts = await overlapping(database, one, here, other, there)
        balance = await other.submit(harness.command(Service.E_MONEY, Type.BALANCE))
    assert sorted(each.response_code for each in receipts) == ["00", "51"]
    assert balance.balance_minor == 400


async def test_stalled_nodes_transaction_times_out_so_that_another_node_can_commit(database):
    work = Work([LedgerHarness().command(Service.CREDIT, Type.SALE)])
    with closing(writer(database, "a1")) as frozen, closing(writer(database, "a2")) as other:
        paused, resume = pause_before_commit(frozen)
        stuck = asyncio.create_task(frozen.commit(work))
        await paused.wait()
        # Shortened only now, so that a slow machine cannot trigger it earlier.
        timeout = b"idle_in_transaction_session_timeout"
        found = await frozen._session.execute(b"SHOW " + timeout, b"SET %b = 100" % timeout)
        assert found == [b"2min"]
        (receipt,) = (await other.commit(work)).answers
        resume.set()
        with pytest.raises(CommitInDoubt):
            await stuck
        (retried,) = (await frozen.commit(work)).answers
    assert (retried.rrn, retried.replayed) == (approved(receipt).rrn, True)
