"""What the clients and the payment commands make of an archived date, at a real node."""

import asyncio
import datetime
import math
import pickle
import threading
from contextlib import AsyncExitStack
from types import SimpleNamespace

import grpc
import pytest

from kessai_client import (
    ArchivedError,
    AsyncClient,
    Client,
    Gateway,
    InvalidRequestError,
    RejectedError,
    RetryPolicy,
    Type,
    journal,
    new_transaction,
    wire,
)
from kessai_client.retry import Refused
from node.api import errors
from node.ledger.admission import archived_refusal
from node.ledger.horizon import Calendar
from node.ledger.retention import Order, order_command
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi
from tests.node.api.fake_server import CountingObserver, served
from tests.node.driver.alone import leading
from tests.waiting import LIMIT_S

CARD, OLD, HORIZON = "tok-demo-0001", datetime.date(2020, 1, 2), 20200103
KEY = "T1.20200102.000001.0200"
FOR_EVER = RetryPolicy(LIMIT_S * 1000, math.inf)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node whose horizon is the date after `OLD`."""
    loop, stack, tally = asyncio.new_event_loop(), AsyncExitStack(), CountingObserver()

    async def start():
        folder = tmp_path_factory.mktemp("node")
        engine = await stack.enter_async_context(leading(folder, eviction_ms=600_000))
        await engine.submit(order_command(Order(35, HORIZON, Calendar())))
        return await stack.enter_async_context(served(engine, tally))

    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        address = asyncio.run_coroutine_threadsafe(start(), loop).result(LIMIT_S)
        yield SimpleNamespace(address=address, refusals=tally.refusals)
    finally:
        asyncio.run_coroutine_threadsafe(stack.aclose(), loop).result(LIMIT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture
def terminal(tmp_path):
    return {"merchant": "M1", "terminal": "T1", "journal": tmp_path, "retry": FOR_EVER}


@pytest.fixture
def client(node, terminal):
    with Client(node.address, **terminal) as client:
        yield client


def archived(method, *arguments, **options):
    with pytest.raises(ArchivedError) as caught:
        method(*arguments, **options)
    assert caught.value.horizon == HORIZON
    return caught.value


def test_archived_payment_is_unknown_after_one_attempt(node, client):
    node.refusals.clear()
    error = archived(client.sale, 100, CARD, business_date=OLD)
    assert (error.key, node.refusals) == (KEY, {"ARCHIVED": 1})
    assert all(fact in str(error) for fact in (KEY, str(HORIZON), "terminal's date"))
    assert vars(pickle.loads(pickle.dumps(error))) == vars(error)
    assert archived(client.resume, KEY).key == archived(client.inquire, KEY).key == KEY
    assert [each.key for each in client.pending()] == [KEY]


@pytest.mark.parametrize("is_reversed", [False, True])
def test_dismissed_request_is_not_pending_but_stays_unknown(client, monkeypatch, is_reversed):
    archived(client.sale, 100, CARD, business_date=OLD)
    if is_reversed:
        assert KEY in str(archived(client.reverse, KEY))  # the archive has no such reversal
    for rotate_after_lines in (4000, 1):
        monkeypatch.setattr(journal, "ROTATE_AFTER_LINES", rotate_after_lines)
        assert len(client.pending()) == 1
        client.dismiss(KEY)
        assert client.pending() == []
        archived(client.resume, KEY)


def test_rotation_leaves_a_dismissed_request_in_the_journals_archive(client, monkeypatch):
    archived(client.sale, 100, CARD, business_date=OLD)
    client.dismiss(KEY)
    monkeypatch.setattr(journal, "ROTATE_AFTER_LINES", 2)
    monkeypatch.setattr(journal, "RECENT_KEYS", 1)
    for days in (1, 2, 3):
        client.sale(100, CARD, business_date=OLD + datetime.timedelta(days))
    assert KEY not in [each.key for each in client.recent()]
    archived(client.resume, KEY)


def test_only_an_archived_outcome_can_be_dismissed(client):
    in_flight = new_transaction(
        Type.SALE, 100, CARD, merchant="M1", terminal="T1", business_date=OLD, stan=1
    )
    client._session.journal.begin(in_flight)
    for key in (KEY, "T1.20200102.000009.0200"):
        with pytest.raises(InvalidRequestError):
            client.dismiss(key)
    assert client.pending() == [in_flight]


async def test_asyncio_client_dismisses_an_archived_payment(node, terminal):
    async with AsyncClient(node.address, **terminal) as client:
        with pytest.raises(ArchivedError) as caught:
            await client.sale(100, CARD, business_date=OLD)
        await client.dismiss(caught.value.key)
        assert await client.pending() == []


def test_gateway_cannot_resolve_an_archived_payment_and_rejects_its_refund(node):
    ids = {"merchant": "M1", "terminal": "T1", "stan": 1}
    sale = new_transaction(Type.SALE, 100, CARD, business_date=OLD, **ids)
    refund = new_transaction(
        Type.REFUND, 100, original_key=KEY, business_date=datetime.date(2021, 1, 1), **ids
    )
    with Gateway(node.address, retry=FOR_EVER) as gateway:
        for method in (gateway.send, gateway.resume, gateway.reverse):
            assert archived(method, sale).key == KEY
        archived(gateway.inquire, KEY, merchant="M1")
        with pytest.raises(RejectedError) as caught:
            gateway.resume(refund)
    assert caught.value.reason == "ARCHIVED"


def test_refused_follow_up_is_final_and_starts_no_reversal():
    rejection = errors.rejection_for_refusal(archived_refusal(HORIZON, KEY, in_doubt=False))
    details = errors.status_details(rejection)
    attempt = wire.decode_status(grpc.StatusCode.FAILED_PRECONDITION, rejection.message, details)
    assert attempt.event == Refused(temporary=False)


def test_commands_name_the_archive_and_advise_no_retry(node, tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.cli.pay.STATE", tmp_path)
    api = SimpleNamespace(endpoints=[node.address])
    api.write_topology = lambda folder: FakeSettlementApi.write_topology(api, folder)
    run = CliHarness(api, tmp_path).run
    payment = ("pay", "--terminal", "T1", "--date", "20200102", "--stan", "1")
    for command in (payment, ("inquire", KEY), ("reverse", KEY), payment):
        done = run(*command)
        assert (done.exit_code, f"backup archive find TARGET {KEY}" in done.output) == (3, True)
        for wrong in ("NOT CHARGED", "not charged", "not in the ledger", "Retry", "kessai reverse"):
            assert wrong not in done.output
    assert "アーカイブ済み" in run(*payment, "--lang=ja").output
    assert run("pay", "--terminal", "T1", "-y", "refund", "--original", KEY).exit_code == 2
