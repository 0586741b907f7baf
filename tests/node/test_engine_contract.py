"""What the API server may expect of any `Engine`. Every test runs against both."""

import asyncio
import json
from contextlib import suppress

import grpc
import pytest
from msgspec.structs import replace

from coordinator.records import PROBE_KEY
from coordinator.runtime.clocks import wall_ms
from coordinator.tls.connections import dial
from kessai_wire.control_pb2 import RangeRequest
from kessai_wire.control_pb2_grpc import ControlStub
from kessai_wire.settlement_pb2 import InquireRequest
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.engine import Overloaded, StorageDown
from node.ledger import registry, windows
from node.ledger.admission import RefusalKind
from node.ledger.commands import Service, ServiceTotal, State, Type, newest_format
from node.ledger.horizon import read_horizon
from node.ledger.retention import Order, decode_order, deleted_records, order_command
from node.ledger.retention_plan import LAST_KEY
from node.ledger.retention_policy import ArchiveOrigin, Policy, decode_objects
from node.ledger.tables import MemoryStorage, Table
from node.postgres import snapshot
from node.postgres.clock import LedgerClock
from node.postgres.writer import Writer
from node.settings import Limits
from tests.node.api import fake_server
from tests.node.archiving import plan_orders, raise_horizon
from tests.node.driver.alone import leading
from tests.node.engine_faults import EmbeddedNode, EmbeddedReplicas, PostgresNode, PostgresReplicas
from tests.node.ledger.days import day
from tests.node.ledger.harness import DATE, START_MS, LedgerHarness, approved, declined
from tests.node.ledger.retained_days import plan_for, retained_days
from tests.node.postgres.nodes import serving
from tests.waiting import until

CREDIT = Service.CREDIT
DAY_MS = 86_400_000


@pytest.fixture(params=["embedded", "postgres"])
def node(request, tmp_path, monkeypatch):
    if request.param == "embedded":
        return EmbeddedNode(tmp_path, monkeypatch)
    request.getfixturevalue("database")
    return PostgresNode(request.getfixturevalue("postgres"), tmp_path, monkeypatch)


@pytest.fixture(
    params=[EmbeddedReplicas, pytest.param(PostgresReplicas, marks=pytest.mark.soak)],
    ids=["embedded", "postgres"],
)
def replicas(request, tmp_path):
    with request.param.running(tmp_path) as running:
        yield running


@pytest.fixture
def start(node):
    return node.start


@pytest.fixture
async def engine(start):
    async with start() as started:
        yield started


@pytest.fixture
def command():
    return LedgerHarness().command


async def test_engine_replays_the_receipt_for_a_retry_in_flight_or_after_a_restart(start, command):
    sale = command(CREDIT, Type.SALE)
    async with start() as engine:
        first, second = await asyncio.gather(engine.submit(sale), engine.submit(sale))
    async with start() as engine:
        assert await engine.submit(sale) == second == replace(approved(first), replayed=True)
        assert (await engine.submit(command(CREDIT, Type.SALE))).rrn > first.rrn
        reused = await engine.submit(replace(sale, fingerprint=b"other"))
        assert reused.kind == RefusalKind.KEY_REUSED


async def test_void_and_inquiry_find_a_payment_that_is_still_in_flight(engine, command):
    sale = command(CREDIT, Type.SALE)
    void = command(CREDIT, Type.VOID, of=sale.key)
    assert (await engine.submit(void)).kind == RefusalKind.ORIGINAL_NOT_FOUND
    assert (await engine.inquire(void.key)).record is None
    *_, voided, found = await asyncio.gather(
        engine.submit(sale), engine.submit(void), engine.inquire(void.key)
    )
    assert found.record.receipt == approved(voided)
    assert found.commit_index >= voided.index
    assert (await engine.inquire(sale.key)).record.state == State.VOIDED


async def test_sale_is_declined_if_its_reversal_arrived_first(engine, command):
    sale = command(CREDIT, Type.SALE)
    for key in (sale.key, "T1.99999999.000001.0200"):
        approved(await engine.submit(command(CREDIT, Type.REVERSAL, of=key)))
    declined(await engine.submit(sale), "21")


async def test_close_returns_and_resets_the_interim_totals(engine, command):
    """A daily close returns the terminal's running totals and resets them to empty."""
    await asyncio.gather(*(engine.submit(command(CREDIT, Type.SALE)) for _ in range(300)))
    interim = await engine.read_interim_totals("T1", 0)
    assert (interim.totals, interim.merchant) == ((ServiceTotal(CREDIT, 300, 300_000),), "SHOP-1")
    assert sum((await engine.recent_batches(0)).settled) == engine.status().settled == 300
    assert (await engine.submit(command(0, Type.CLOSE))).totals == interim.totals
    assert (await engine.read_interim_totals("T1", 0)).totals == ()


async def test_engine_rejects_commands_when_its_queue_is_full_and_drops_cancelled_ones(
    engine, command
):
    sale = command(CREDIT, Type.SALE)
    for number in range(Limits().waiting_commands):
        engine.submit(replace(sale, key=f"T1.20261124.{number:06d}.0200")).cancel()
    with pytest.raises(Overloaded):
        engine.submit(sale)
    assert (await engine.inquire("T1.20261124.000000.0200")).record is None
    approved(await engine.submit(sale))
    assert engine.status().settled == 1


async def test_service_window_refuses_new_payments_but_not_replays_or_reversals(engine, command):
    """During maintenance, new sales are refused, but retries and reversals of old ones succeed."""
    sale = command(CREDIT, Type.SALE)
    await engine.submit(sale)
    window = windows.Window("w", 1, 2**42, (windows.Stop(1, tuple(windows.Act)),))
    text = windows.encode_windows(windows.Windows(1, (window,)))
    assert not (await engine.replace_windows(text)).refused
    assert "concurrently" in (await engine.replace_windows(text)).refused
    assert (await engine.replace_windows(b"{")).refused
    assert (await engine.read_windows()).windows == text
    assert engine.status().open_windows == ["w"]
    for call in (engine.submit(command(CREDIT, Type.SALE)), engine.read_interim_totals("T1", 0)):
        assert (await call).kind == RefusalKind.SERVICE_RESTRICTED
    assert (await engine.submit(sale)).replayed
    approved(await engine.submit(command(CREDIT, Type.REVERSAL, of=sale.key)))


async def test_a_registry_update_applies_to_the_next_payment(engine, command):
    """A change to a merchant's contracted services applies to the very next payment."""
    for base, (held, other) in enumerate([(CREDIT, Service.J_DEBIT), (Service.J_DEBIT, CREDIT)]):
        merchant = registry.Merchant("O'Brien \\ 商店", (registry.Contract(held),))
        shards = {registry.merchant_shard("SHOP-1"): {"SHOP-1": merchant}}
        part = registry.Part(f"a{base}", base, 0, True, shards)
        approved(await engine.submit(registry.update_command(part)))
        assert (await engine.submit(command(other, Type.SALE))).kind == RefusalKind.NOT_CONTRACTED
        approved(await engine.submit(command(held, Type.SALE)))
    keys = [registry.HEAD_KEY, "\0", "'); --", "\\'商"]
    assert list(await engine.read_rows(Table.REGISTRY, keys)) == [registry.HEAD_KEY]


@pytest.mark.soak(ci=True)
async def test_audit_and_export_both_include_a_settled_sale(engine, command):
    receipt = await engine.submit(command(CREDIT, Type.SALE))
    report = await engine.audit(0)
    assert (report.problem, report.records, report.index) == ("", 1, receipt.index)
    lines = [json.loads(line) async for chunk in engine.export(0) for line in chunk]
    assert lines[0]["chain_hash"] == report.chain_hash.hex()
    assert [line["rrn"] for line in lines if line["kind"] == "record"] == [receipt.rrn]
    assert lines[-1] == {"kind": "end", "lines": len(lines) - 1}
    assert engine.status().log_format == newest_format()


@pytest.mark.soak(ci=True)
async def test_an_archived_payment_is_gone_but_is_never_settled_again_or_denied(start, command):
    sale, unclosed = command(CREDIT, Type.SALE), command(CREDIT, Type.SALE, terminal="T2")
    async with start() as engine:
        for each in (sale, command(0, Type.CLOSE), unclosed):
            approved(await engine.submit(each))
        before = await engine.audit(0)
        await raise_horizon(engine)
        receipts = [await engine.submit(each) for each in await plan_orders(engine)]
        assert sum(each.balance_minor for each in receipts) == 2
    async with start() as engine, fake_server.served(engine) as address, dial(address) as channel:
        retry = await engine.submit(sale)
        assert (retry.kind, retry.in_doubt) == (RefusalKind.ARCHIVED, True)
        assert (await engine.submit(unclosed)).replayed
        inquire = SettlementStub(channel).Inquire
        refused = await fake_server.refused(inquire(InquireRequest(idempotency_key=sale.key)))
        assert refused.reason == "ARCHIVED"
        for key in (PROBE_KEY, "T1.99991231.000001.0200"):
            assert not (await inquire(InquireRequest(idempotency_key=key))).found
        left = await ControlStub(channel).Range(RangeRequest(table="record", end=LAST_KEY))
        assert list(left.rows) == [unclosed.key]
        after = await engine.audit(0)
        assert (after.problem, after.records, after.totals_json) == ("", 1, before.totals_json)


async def test_read_range_returns_the_first_rows_strictly_between_two_keys(engine, command):
    sales = [command(CREDIT, Type.SALE, terminal=name) for name in ("A", "B", "a", "z")]
    order = windows.schedule_command(windows.Windows(1))  # PostgreSQL has it in another table
    for each in (*sales, order):
        approved(await engine.submit(each))
    keys = sorted(each.key for each in (*sales, order))
    everything = await engine.read_range(Table.RECORD, "", LAST_KEY, 9)
    assert everything == await engine.read_rows(Table.RECORD, keys)
    assert list(await engine.read_range(Table.RECORD, keys[0], LAST_KEY, 3)) == keys[1:4]
    assert list(await engine.read_range(Table.RECORD, "'\\%s", keys[2], 9)) == keys[:2]
    assert await engine.read_range(Table.CLOSING, "", LAST_KEY, 9) == {}


async def test_A6_A7_a_deletion_needs_the_stored_policy_and_names_its_object(engine):
    command = LedgerHarness().command
    for each in (command(CREDIT, Type.SALE), command(0, Type.CLOSE)):
        approved(await engine.submit(each))
    await raise_horizon(engine)
    policy = Policy(400, "/archive")
    await engine.submit(order_command(Order(policy=policy, archive=ArchiveOrigin("c1"))))
    others = None, Policy(399, "/archive"), Policy(400, "/other")
    for planned in await plan_orders(engine):
        order = replace(decode_order(planned.memo), policy=policy, objects={DATE: "f" * 16})
        for wrong in (replace(order, objects={}), *(replace(order, policy=p) for p in others)):
            assert not (await engine.submit(order_command(wrong))).response_code
        for deleted in (1, 0):
            assert deleted_records(await engine.submit(order_command(order))) == deleted
    rows = await engine.read_range(Table.ARCHIVED, "", LAST_KEY, 9)
    assert decode_objects(rows.items()) == {f"{DATE}/{'f' * 16}": 2}


def plain_day(embedded):
    return day(2, 300)


def days_with_retention(embedded):
    """Yield random batches, with orders that are planned from the engine's own rows."""
    for number, (stamp_ms, batch) in enumerate(retained_days(1, 200)):
        commands = [c for c in batch if c.type != Type.ARCHIVE or decode_order(c.memo).days]
        if number % 4 == 0:
            with embedded._store._open_rows() as rows:
                ledger = MemoryStorage(rows)
            steps, _ = plan_for(ledger, read_horizon(ledger), stamp_ms)
            commands += [order_command(Order(groups=step.groups)) for step in steps]
        yield stamp_ms, commands
    assert read_horizon(ledger).removed > 20


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "batches", [plain_day, pytest.param(days_with_retention, marks=pytest.mark.soak)]
)
async def test_both_engines_give_the_same_receipts_and_digest_for_the_same_batches(
    tmp_path, database, monkeypatch, batches
):
    now_ms, index, check = START_MS, 0, Writer._check_position
    monkeypatch.setattr(Writer, "_check_position", lambda *a: replace(check(*a), index=index))
    monkeypatch.setattr(LedgerClock, "limit", lambda *_: now_ms)
    async with leading(tmp_path, eviction_ms=600_000) as embedded, serving(database) as postgres:
        monkeypatch.setattr(embedded.batcher.stamps, "next", lambda: now_ms)
        for stamp_ms, commands in batches(embedded):
            now_ms, index = stamp_ms, embedded.status().last_index + 1
            expected = await asyncio.gather(*map(embedded.submit, commands))
            assert await asyncio.gather(*map(postgres.submit, commands)) == expected
        report = await embedded.audit(0)
    assert report.records > 20
    assert snapshot.audit(database).ledger_digest == report.ledger_digest


async def test_retry_is_not_charged_again_when_its_index_page_is_damaged(node, command):
    sales = [command(CREDIT, Type.SALE) for _ in range(1000)]
    async with node.start() as engine:
        await asyncio.gather(*map(engine.submit, sales))
    node.damage_index(sales[500].key)
    async with node.start() as engine:
        with pytest.raises(StorageDown, match="damaged"):
            await engine.submit(sales[500])


@pytest.mark.parametrize("days", [10, -10])
async def test_ledger_time_ignores_a_clock_jump(node, command, days):
    async with node.start() as engine:
        before = approved(await engine.submit(command(CREDIT, Type.SALE)))
        node.set_clock(days * DAY_MS)
        after = approved(await engine.submit(command(CREDIT, Type.SALE)))
    assert before.settled_at_ms <= after.settled_at_ms <= wall_ms() + 1000


async def test_rrn_of_a_lost_payment_is_not_reissued_after_a_restore(node, command):
    kept, lost, new = (command(CREDIT, Type.SALE) for _ in range(3))
    async with node.start() as engine:
        kept_rrn = approved(await engine.submit(kept)).rrn
        backup = await node.back_up(engine)
        for _ in range(20):
            await engine.submit(command(CREDIT, Type.SALE))
        lost_rrn = approved(await engine.submit(lost)).rrn
    node.restore(backup)
    async with node.start() as engine:
        assert approved(await engine.submit(new)).rrn > lost_rrn
        assert (await engine.inquire(lost.key)).record is None
        assert (await engine.submit(kept)).rrn == kept_rrn


def try_sale(replicas, stan):
    """Send a sale to each node in turn. Returns the first reply, or None."""
    for address in replicas.cluster.topology.terminal_endpoints.values():
        with grpc.insecure_channel(address) as channel, suppress(grpc.RpcError):
            return SettlementStub(channel).Settle(fake_server.sale(stan=stan), timeout=10)
    return None


def pay(replicas, stan):
    """Retry a sale until a node settles it, assert its approval, and return the reply."""
    reply = until(lambda: try_sale(replicas, stan), "a node settles the sale")
    assert reply.response_code == "00"
    return reply


@pytest.mark.soak(ci=True)
def test_approved_payments_survive_a_failover(replicas):
    before = [pay(replicas, stan) for stan in range(1, 6)]
    replicas.fail_over()
    for stan, original in enumerate(before, 1):
        retry = pay(replicas, stan)
        assert (retry.replayed, retry.rrn) == (True, original.rrn)
    assert pay(replicas, 6).rrn > before[-1].rrn


@pytest.mark.soak(ci=True)
def test_other_payments_continue_when_a_page_is_damaged(replicas):
    first, *_, last = (pay(replicas, stan) for stan in range(1, 51))  # more than one page
    replicas.damage_payment(first.idempotency_key)

    def is_reported_after_retry():
        retry = try_sale(replicas, 1)
        assert retry is None or (retry.replayed, retry.rrn) == (True, first.rrn)
        return replicas.is_damage_reported()

    until(is_reported_after_retry)
    assert pay(replicas, 50).rrn == last.rrn
    assert pay(replicas, 51).rrn > last.rrn
