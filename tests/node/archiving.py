"""Plays the archiver against an engine, without an archive."""

from node.ledger.horizon import Calendar, add_days, read_horizon
from node.ledger.retention import Order, order_command
from node.ledger.retention_plan import LAST_KEY
from node.ledger.tables import MemoryStorage, Table
from tests.node.ledger.harness import DATE
from tests.node.ledger.retained_days import plan_for


async def raise_horizon(engine):
    """Put all that the engine has settled before the horizon, with dates of one millisecond."""
    stamp_ms = (await engine.read_windows()).now_ms
    date = add_days(DATE, 1)
    order = order_command(Order(1, date, Calendar(date, stamp_ms + 1, 1)))
    while (await engine.inquire("T1.20000101.000001.0200")).horizon.date < date:
        assert (await engine.submit(order)).response_code


async def copy_rows(engine):
    copy = MemoryStorage()
    for table in Table:
        copy.put(table, list((await engine.read_range(table, "", LAST_KEY, 10_000)).items()))
    return copy


async def plan_orders(engine):
    """Return the commands that delete whatever may go."""
    copy = await copy_rows(engine)
    steps, _ = plan_for(copy, read_horizon(copy), (await engine.read_windows()).now_ms)
    return [order_command(Order(groups=step.groups)) for step in steps]
