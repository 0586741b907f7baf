"""What deleting archived rows means for locks, privileges and damage on PostgreSQL."""

import asyncio

import pytest
from msgspec.structs import replace

from node.engine import StorageDown
from node.ledger.commands import Service, Type
from node.ledger.retention import Order, decode_order, order_command
from node.ledger.retention_policy import ArchiveOrigin, Policy
from node.postgres import schema, snapshot
from node.postgres.writer import Writer
from tests.node.archiving import plan_orders, raise_horizon
from tests.node.ledger.harness import DATE, LedgerHarness, approved
from tests.node.postgres.nodes import serving, sql


def new_sale(stan):
    sale = LedgerHarness().command(Service.CREDIT, Type.SALE, terminal="NEW", stan=stan)
    return replace(sale, key=sale.key.replace(f".{DATE}.", ".20991231."))


async def settle_old_day(node):
    """Settle and close a day before the horizon, and return the orders that delete it."""
    command = LedgerHarness().command
    sale = command(Service.CREDIT, Type.SALE)
    refund = command(Service.CREDIT, Type.REFUND, of=sale.key)
    coupon = command(Service.COUPON, Type.REDEEM)
    for each in (sale, coupon, refund, command(0, Type.CLOSE)):
        approved(await node.submit(each))
    await raise_horizon(node)
    return await plan_orders(node)


@pytest.mark.soak(ci=True)
async def test_an_order_takes_the_exclusive_lock_once_and_its_batch_is_settled(
    database, monkeypatch
):
    locks, lock_statements = [], Writer._lock_statements

    def record_lock(writer, footprint):
        locks.append(footprint.exclusive)
        return lock_statements(writer, footprint)

    async with serving(database) as node:
        terms = {"policy": Policy(35, "/archive"), "objects": {DATE: "f" * 16}}
        planned = [decode_order(each.memo) for each in await settle_old_day(node)]
        orders = [order_command(replace(each, **terms)) for each in planned]
        await node.submit(order_command(Order(archive=ArchiveOrigin("c1"), **terms)))
        monkeypatch.setattr(Writer, "_lock_statements", record_lock)
        for stan, order in enumerate(orders, 1):
            removal, sale = await asyncio.gather(node.submit(order), node.submit(new_sale(stan)))
            assert removal.balance_minor
            approved(sale)
    assert sum(locks) == len(orders) == 2
    assert sql(database, "SELECT DISTINCT terminal FROM kessai.payments") == [("NEW",)]
    assert sql(database, "SELECT key FROM kessai.ledger WHERE tab = 'closing'") == []
    assert snapshot.audit(database).problem == ""


@pytest.mark.soak(ci=True)
async def test_a_role_without_delete_settles_payments_and_is_refused_only_orders(
    postgres, database
):
    postgres.execute(
        f"CREATE ROLE cannot_delete LOGIN PASSWORD '{postgres.password}';"
        "GRANT USAGE ON SCHEMA kessai TO cannot_delete;"
        "GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA kessai TO cannot_delete;"
        "GRANT USAGE, UPDATE ON kessai.batch_index TO cannot_delete"
    )
    async with serving(f"{database} user=cannot_delete") as node:
        order = order_command(Order(35))
        refusal, sale = await asyncio.gather(node.submit(order), node.submit(new_sale(1)))
        approved(sale)
        grant = "GRANT DELETE ON kessai.payments, kessai.ledger"
        assert not schema.raise_log_format(f"{database} user=cannot_delete", [])
        assert grant in refusal.message
        postgres.execute(f"{grant} TO cannot_delete")
        for order in await settle_old_day(node):
            assert (await node.submit(order)).balance_minor


@pytest.mark.soak(ci=True)
async def test_a_damaged_forward_row_fails_only_the_order_that_needs_it(database):
    async with serving(database) as node:
        payments, closes = await settle_old_day(node)
        await node.submit(payments)
        damage = (
            "UPDATE kessai.ledger SET value = 'x' WHERE tab = 'forward' AND key LIKE 'period:%'"
        )
        sql(database, damage)
        order, sale = node.submit(closes), node.submit(new_sale(1))
        approved(await sale)
        with pytest.raises(StorageDown, match="damaged"):
            await order
        assert "forward period:" in node.status().database_alarms[0].message
    assert "period:" in snapshot.audit(database).problem


def test_vacuum_does_not_truncate_payments_in_a_new_or_an_upgraded_database(database):
    query = "SELECT reloptions FROM pg_class WHERE oid = 'kessai.payments'::regclass"
    assert sql(database, query) == [(["vacuum_truncate=false"],)]
    sql(database, "ALTER TABLE kessai.payments RESET (vacuum_truncate)")
    schema.raise_log_format(database, [])
    assert sql(database, query) == [(["vacuum_truncate=false"],)]
