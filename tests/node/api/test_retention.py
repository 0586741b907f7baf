"""`Control.Range` and `Control.Retain`, served by a real engine."""

from contextlib import asynccontextmanager

import msgspec
import pytest

from coordinator.tls.connections import dial
from coordinator.tls.names import Role
from kessai_wire import control_pb2 as pb
from kessai_wire.control_pb2_grpc import ControlStub
from node.api import access, retention
from node.ledger.commands import Service, Type
from node.ledger.horizon import Calendar, decode_horizon
from node.ledger.retention import Order
from node.ledger.retention_plan import LAST_KEY
from node.ledger.retention_policy import Policy
from tests.node.api.fake_server import refused, served
from tests.node.archiving import plan_orders, raise_horizon
from tests.node.driver.alone import leading
from tests.node.ledger.harness import LedgerHarness

TEST_ONLY = (Order(34), Order(35, calendar=Calendar(day_ms=3_600_000)))


@asynccontextmanager
async def node(folder, **options):
    async with (
        leading(folder, eviction_ms=600_000) as engine,
        served(engine, **options) as address,
        dial(address) as channel,
    ):
        yield engine, ControlStub(channel)


def retain(control, order):
    text = order if isinstance(order, bytes) else msgspec.json.encode(order)
    return control.Retain(pb.RetainRequest(order=text))


async def read(control, table, after=""):
    return (await control.Range(pb.RangeRequest(table=table, after=after, end=LAST_KEY))).rows


@pytest.mark.parametrize("is_test", [False, True])
async def test_a_short_retention_or_another_calendar_needs_the_test_setting(tmp_path, is_test):
    async with node(tmp_path, test_retention=is_test) as (_, control):
        for order in TEST_ONLY:
            reason = (await retain(control, order)).refused
            assert not reason if is_test else "test_retention" in reason
        assert bool(await read(control, "horizon")) == is_test
        reply = await retain(control, Order(35))
        (row,) = (await read(control, "horizon")).values()
        assert decode_horizon(row).seen == (Calendar().date_at(reply.stamp_ms),)


async def test_bad_orders_and_ranges_are_refused_and_change_nothing(tmp_path):
    unreadable = (
        *(b"", b"[]", b"\xff", b'{"days": -1}', b'{"days": 36501}', b'{"dates": 35}'),
        *(b'{"groups": [[{"a\\u0000": ""}]]}', b'{"groups": [[{"\xff": ""}]]}'),
        b'{"days": 35, "calendar": [20260101, 0, 0]}',
    )
    async with node(tmp_path, test_retention=True) as (_, control):
        for text in unreadable:
            assert "cannot be read" in (await retain(control, text)).refused, text
        for order in (Order(35, calendar=Calendar(20261301)), Order(35, 20200230)):
            assert "does not exist" in (await retain(control, order)).refused
        assert not await read(control, "horizon")
        for table in ("", "registry", "payments"):
            assert "must be one of" in (await refused(read(control, table))).message
        assert "NUL" in (await refused(read(control, "record", "\0"))).message


async def test_range_continues_after_a_key_and_retain_can_be_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "RANGE_ROWS", 2)
    command = LedgerHarness().command
    commands = [*(command(Service.CREDIT, Type.SALE) for _ in range(2)), command(0, Type.CLOSE)]
    async with node(tmp_path) as (engine, control):
        for each in commands:
            await engine.submit(each)
        first = sorted(await read(control, "record"))
        rest = list(await read(control, "record", first[-1]))
        assert (len(first), first + rest) == (2, sorted(each.key for each in commands))
        await raise_horizon(engine)
        orders = [each.memo.encode() for each in await plan_orders(engine)]
        assert [(await retain(control, each)).removed for each in orders * 2] == [2, 1, 0, 0]
        assert not await read(control, "record")


async def test_A6_only_an_operator_shortens_the_retention_and_never_below_the_minimum(tmp_path):
    def request(days):
        order = Order(policy=Policy(days, "/archive"), is_confirmed=True)
        return pb.RetainRequest(order=msgspec.json.encode(order))

    assert access.MAY_CALL[access.CONTROL + "SetRetention"] == {Role.OPERATOR}
    async with node(tmp_path) as (_, control):
        assert not (await control.SetRetention(request(400))).refused
        assert "operator" in (await control.Retain(request(35))).refused
        assert "test_retention" in (await control.SetRetention(request(34))).refused
        assert not (await control.SetRetention(request(35))).refused


@pytest.mark.parametrize("method", ["Range", "Retain"])
def test_only_operators_and_the_backup_service_may_call(method):
    assert access.MAY_CALL[access.CONTROL + method] == {Role.OPERATOR, Role.BACKUP}
