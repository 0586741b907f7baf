"""Gateway and AsyncGateway: against a real ledger, and against scripted failures."""

import asyncio
import datetime
import gc
import itertools
import random
import re
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest
from msgspec.structs import replace

import kessai
from deploy.clusters.directory import directory
from kessai import AsyncGateway, Gateway, Request, RetryPolicy, State, Type, new_transaction
from tests.client.test_client import CARD, PATIENT, Awaitable, refusal, refuse
from tests.deploy import small
from tests.loadtest.fake_api import FakeSettlementApi
from tests.ports import free_addresses

DATE = datetime.date(2026, 11, 23)
TERMINALS = (f"G{number}" for number in itertools.count())


def build(kind=Type.SALE, amount=500, stan=1, terminal="T1", token=CARD, **options):
    """Build a transaction request; the default is a 500 yen sale at terminal T1."""
    place = {"merchant": "M1", "terminal": terminal, "business_date": DATE, "stan": stan}
    return new_transaction(kind, amount, token, **place | options)


@pytest.fixture(params=[Gateway, AsyncGateway])
async def connect(request):
    gateways = []

    def connect(address, **options):
        gateways.append(Awaitable(request.param(address, **{"retry": PATIENT} | options)))
        return gateways[-1]

    yield connect
    for gateway in gateways:
        await gateway.close()


@pytest.fixture
def gateway(connect, tls_cluster):
    nodes = directory(tls_cluster.topology)
    return connect(nodes.endpoints[-1], tls=nodes.tls)


@pytest.fixture
def terminal():
    return next(TERMINALS)


@pytest.fixture
def fake():
    with FakeSettlementApi(lists_nodes=True) as fake:
        yield fake


async def captured(gateway, terminal):
    """Return a terminal's captured amount, net of voids and refunds."""
    totals = await gateway.totals(merchant="M1", terminal=terminal)
    return sum(each.captured_minor - each.voided_minor - each.refunded_minor for each in totals)


@pytest.mark.soak(ci=True)
async def test_gateway_runs_a_business_day_without_files(gateway, terminal, tmp_path, monkeypatch):
    """The stateless gateway client takes payments and closes the day without writing to disk."""
    monkeypatch.chdir(tmp_path)
    hold = await gateway.send(build(Type.AUTHORISE, 900, 1, terminal))
    assert hold.key == f"{terminal}.20261123.000001.0100"
    await gateway.send(build(Type.CAPTURE, 900, 2, terminal, original_key=hold.key))
    await gateway.send(build(Type.REFUND, 200, 3, terminal, original_key=hold.key))
    with pytest.raises(kessai.DeclinedError):
        await gateway.send(build(stan=4, terminal=terminal, token="tok-NOFUNDS51"))
    assert (await gateway.inquire(hold.key, merchant="M1")).refunded_minor == 200
    assert await gateway.inquire(hold.key, merchant="M2") is None
    assert await captured(gateway, terminal) == 700
    close = kessai.new_daily_close(merchant="M1", terminal=terminal, business_date=DATE, stan=5)
    totals = (await gateway.send(close)).totals
    assert [each.captured_minor for each in totals] == [900]
    assert (await gateway.resume(Request.from_json(close.to_json()))).totals == totals
    assert list(tmp_path.iterdir()) == []


async def test_resume_settles_a_request_that_was_stored_but_never_sent(gateway, terminal):
    """Resuming a payment that the caller saved but never sent charges it exactly once."""
    stored = build(terminal=terminal).to_json()
    first, second = [await gateway.resume(Request.from_json(stored)) for _ in range(2)]
    assert (first.rrn, second.replayed) == (second.rrn, True)
    assert await captured(gateway, terminal) == 500


@pytest.mark.parametrize("was_sent", [True, False])
async def test_reversed_payment_is_never_reported_as_approved(gateway, terminal, was_sent):
    sale = build(terminal=terminal)
    if was_sent:
        await gateway.send(sale)
    first, second = [await gateway.reverse(sale) for _ in range(2)]
    assert (first.key, first.rrn) == (f"{terminal}.20261123.000001.0400", second.rrn)
    for repeat in (gateway.resume, gateway.send):
        with pytest.raises(kessai.RejectedError):
            await repeat(sale)
    assert await captured(gateway, terminal) == 0


@pytest.mark.parametrize("change", [{"amount": 501}, {"token": "tok-other"}])
async def test_reused_stan_cannot_affect_the_earlier_payment(gateway, terminal, change):
    """A different payment with the same trace number (STAN) cannot alter or reverse the first."""
    key = (await gateway.send(build(terminal=terminal))).key
    other = build(terminal=terminal, **change)
    for method in (gateway.send, gateway.resume):
        with pytest.raises(kessai.RejectedError) as raised:
            await method(other)
        assert raised.value.reason == "KEY_REUSED"
    with pytest.raises(kessai.RejectedError):
        await gateway.reverse(other)
    assert (await gateway.inquire(key, merchant="M1")).state is State.CAPTURED


async def test_gateway_returns_the_earlier_receipt_for_a_duplicate_payment(
    gateway, terminal, caplog
):
    first, second = [await gateway.send(build(terminal=terminal)) for _ in range(2)]
    assert (second.rrn, second.replayed) == (first.rrn, True)
    assert first.key in caplog.text


async def test_gateway_reversal_uses_the_stan_that_the_caller_passes(gateway, terminal):
    """A reversal's idempotency key contains the trace number (STAN) that the caller chose."""
    sale = build(terminal=terminal)
    assert (await gateway.reverse(sale, stan=7)).key == f"{terminal}.20261123.000007.0400"


async def test_resumed_refund_of_a_missing_sale_is_unknown_unless_marked_final(gateway, terminal):
    """ "Sale not found" rejects a retried refund only if the caller says no sale is in flight."""
    refund = build(Type.REFUND, 500, 2, terminal, original_key=build(terminal=terminal).key)
    with pytest.raises(kessai.OutcomeUnknownError, match="NOT_FOUND"):
        await gateway.resume(refund)
    with pytest.raises(kessai.RejectedError) as raised:
        await gateway.resume(refund, original_is_final=True)
    assert raised.value.reason == "ORIGINAL_NOT_FOUND"


def test_documented_gateway_example_pays_and_recovers_after_a_crash(
    tls_cluster, tmp_path, monkeypatch
):
    nodes = directory(tls_cluster.topology)
    page = (Path(__file__).parents[2] / "docs/gateways.md").read_text()
    program = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    program = program.replace("127.0.0.1:7101,127.0.0.1:7111", nodes.endpoints[0])
    program = program.replace(".kessai/clusters/renewed/certificates/gateway", nodes.tls)
    monkeypatch.chdir(tmp_path)
    Path("example.py").write_text(program)
    for statement in ("UPDATE payments SET result = NULL", "SELECT 1"):  # the first is a crash
        with closing(runpy.run_path("example.py")["db"]) as db, db:
            results = [row[0] for row in db.execute("SELECT result FROM payments")]
            db.execute(statement)
    assert len(set(results)) == 2
    assert all(re.fullmatch("[0-9A-Z]{12}", rrn) for rrn in results)


@pytest.mark.soak(ci=True)
def test_two_processes_that_resume_the_same_payments_charge_once(tls_cluster, terminal):
    script = (
        "import sys\n"
        "from kessai import Gateway, Request, RetryPolicy\n"
        "with Gateway(sys.argv[1], tls=sys.argv[2], retry=RetryPolicy(10_000, 60_000)) as g:\n"
        "    g.totals(merchant='M1', terminal='T1'); print(flush=True)\n"
        "    for line in sys.stdin: print(g.resume(Request.from_json(line)).rrn)"
    )
    nodes = directory(tls_cluster.topology)
    stored = "".join(f"{build(stan=n, terminal=terminal).to_json()}\n" for n in range(1, 21))
    command = [sys.executable, "-c", script, nodes.endpoints[0], nodes.tls]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as one, subprocess.Popen(command, **pipes) as other:
        for process in (one, other):
            process.stdout.readline()
        for process in (one, other):
            process.stdin.write(stored)
            process.stdin.close()
        rrns = one.stdout.read().split()
        assert (other.stdout.read().split(), len(set(rrns))) == (rrns, 20)
    close = kessai.new_daily_close(merchant="M1", terminal=terminal, business_date=DATE, stan=21)
    with Gateway(nodes.endpoints, tls=nodes.tls, retry=PATIENT) as gateway:
        assert [each.count for each in gateway.send(close).totals] == [20]


@pytest.mark.soak
def test_threads_settle_every_terminal_once_across_a_leader_kill(tls_cluster):
    nodes, leader = directory(tls_cluster.topology), small.leading(tls_cluster)
    sales = [build(terminal=f"K{number}") for number in range(300)]
    with (
        Gateway(nodes.endpoints[0], tls=nodes.tls, retry=PATIENT) as gateway,
        ThreadPoolExecutor(16) as pool,
    ):
        in_flight = pool.map(gateway.send, sales)
        receipts = list(itertools.islice(in_flight, 50))
        tls_cluster.kill([leader.node])
        receipts += in_flight
        assert [each.rrn for each in pool.map(gateway.resume, sales)] == [r.rrn for r in receipts]
    assert len({each.rrn for each in receipts}) == len(sales)


@pytest.mark.soak(ci=True)
async def test_gateway_shares_channels_and_keeps_no_state_per_terminal(connect, fake):
    """Paying for 200 more terminals does not grow the gateway's objects or connections to match."""
    gateway = connect(fake.endpoints[0])

    async def objects_after_sales(numbers):
        await asyncio.gather(*(gateway.send(build(terminal=f"T{n}")) for n in numbers))
        assert len(fake.ledger) == len(numbers)
        for recorded in (fake.ledger, fake.contents, fake.received):
            recorded.clear()
        await asyncio.sleep(0)
        gc.collect()
        return sum(str(type(each)).startswith("<class 'kessai_client") for each in gc.get_objects())

    before = await objects_after_sales(range(20))
    assert await objects_after_sales(range(20, 220)) < before + 100
    assert len(gateway.client._channels._channels) <= len(fake.endpoints)


async def test_temporary_refusal_is_a_rejection_on_the_first_attempt_but_unknown_on_a_retry(
    connect, fake
):
    """A refusal is final only if no earlier attempt can have charged the customer."""
    stopped, gateway = refusal("FAILED_PRECONDITION"), connect(fake.endpoints[0])
    refuse(fake, stopped, stopped, ConnectionResetError(), stopped)
    with pytest.raises(kessai.RejectedError):
        await gateway.send(build())
    for method in (gateway.resume, gateway.send):
        with pytest.raises(kessai.OutcomeUnknownError):
            await method(build())


async def test_unreachable_cluster_makes_send_unavailable_but_resume_and_reverse_unknown(connect):
    """Offline, a first send is known not to have charged, but a retry's outcome is unknown."""
    gateway, sale = connect(free_addresses(1), retry=RetryPolicy(20, 20)), build()
    with pytest.raises(kessai.UnavailableError):
        await gateway.send(sale)
    for method in (gateway.resume, gateway.reverse):
        with pytest.raises(kessai.OutcomeUnknownError) as raised:
            await method(sale)
        assert raised.value.key == sale.key


async def test_resume_raises_outcome_unknown_if_the_reversal_check_fails(
    connect, fake, monkeypatch
):
    """A retried payment is not reported as approved unless the gateway saw it is not reversed."""

    def unavailable(*_):
        raise kessai.UnavailableError("no leader")

    gateway = connect(fake.endpoints[0])
    await gateway.send(build())
    monkeypatch.setattr("kessai_client.cluster.ClusterView.inquire", unavailable)
    with pytest.raises(kessai.OutcomeUnknownError, match="reversed"):
        await gateway.resume(build())


async def test_invalid_request_is_not_sent(connect, fake):
    gateway, sale = connect(fake.endpoints[0]), build()
    for invalid in (replace(sale, stan=0), replace(sale, type=0), replace(sale, call="inquire")):
        for method in (gateway.send, gateway.resume, gateway.reverse):
            with pytest.raises(kessai.InvalidRequestError):
                await method(invalid)
    with pytest.raises(kessai.InvalidRequestError, match="not a reversible"):
        await gateway.reverse(build(Type.REFUND, stan=2, original_key=sale.key))
    with pytest.raises(TypeError, match="Request"):
        await gateway.resume(sale.key)
    assert fake.received == []


@pytest.mark.parametrize("stan", [0, -1, 1_000_000, 1.0, "1", True, None])
def test_request_builder_rejects_an_invalid_stan(stan):
    with pytest.raises(kessai.InvalidRequestError, match="stan"):
        build(stan=stan)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"stan": Decimal(1)}, "(?i)decimal.*stan"),
        ({"memo": UUID(int=17)}, "(?i)uuid.*memo"),
        ({"token": b"tok-0001"}, "bytes.*card_token"),
        ({"dcc": kessai.Dcc(335, "USD", Decimal("0.0067"))}, "(?i)decimal.*rate"),
    ],
)
def test_request_builder_error_names_the_field_and_type_of_a_mistyped_value(fields, message):
    with pytest.raises(kessai.InvalidRequestError, match=message):
        build(**fields)


def test_request_builder_rejects_a_card_number_a_mistyped_date_and_an_unknown_option():
    with pytest.raises(kessai.InvalidRequestError, match="card number"):
        build(token="4111111111111111")
    for name, value in (("business_date", None), ("business_date", 20261123), ("call", "close")):
        with pytest.raises(TypeError, match=name):
            build(**{name: value})


def test_stored_request_format_is_stable():
    """A payment request serialises to a fixed JSON string, and parses back from it unchanged."""
    stored = (
        '{"merchant":"M1","terminal":"T1","business_date":20261123,"stan":1,"service":1,"type":3,'
        '"amount_minor":500,"card_token":"tok-0001","memo":"注文"}'
    )
    assert (build(memo="注文").to_json(), Request.from_json(stored)) == (stored, build(memo="注文"))


def test_damaged_stored_request_raises_only_value_error():
    rng, stored, parsed = random.Random(1), build(memo="注文").to_json().encode(), 0
    for _ in range(2_000):
        damaged = bytearray(stored)
        damaged[rng.randrange(len(stored))] = rng.randrange(256)
        with suppress(ValueError):
            parsed += isinstance(Request.from_json(bytes(damaged)), Request)
    assert 0 < parsed < 2_000
