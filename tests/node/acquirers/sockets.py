"""Sample requests, certificates and running links, for tests that use real sockets."""

import asyncio
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.names import Role
from deploy.tls.authority import sign
from kessai_wire.values import Dcc, Service
from node.acquirers.connection import connect_to_acquirer
from node.acquirers.link import Link
from node.acquirers.messages import NETWORK_KINDS, ONLINE_KINDS, Kind, Request
from node.settings import Acquirer
from tests.waiting import LIMIT_S

TOKEN = "tok_Secret-Card-Token"
SALE = Request(
    Kind.SALE,
    "00000001A001",
    1_795_395_845_678,  # 2026-11-23 01:04:05 UTC
    merchant="M0001",
    terminal="T0001",
    service=int(Service.CREDIT),
    brand="VISA",
    amount_minor=1200,
    card_token=TOKEN,
    business_date=20261123,
    stan=42,
)
LONGEST_SALE = replace(
    SALE,
    merchant="Merchant-567890",
    terminal="Terminal-0123",
    service=int(Service.DCC),
    brand="B_-b" * 6,
    amount_minor=999_999_999_999,
    card_token="t_-K" * 16,
    stan=999_999,
    dcc=Dcc(671_234_567_890, "USD", "0.00671234567891"),
)


def request_of(kind, payment=SALE, **fields):
    """Return a request of any kind. An advice or reversal is one for `payment`."""
    if kind in NETWORK_KINDS:
        return Request(kind, "000001000007", payment.stamp_ms, **fields)
    if kind not in ONLINE_KINDS:
        key = f"{payment.terminal}.{payment.business_date}.{payment.stan:06d}.0200"
        original = {"original_rrn": payment.rrn, "original_key": key}
        payment = replace(payment, rrn="00000002B002", **original)
    return replace(payment, kind=kind, **fields)


def write_certificate(path, ca, *, hosts=("127.0.0.1",), days=30):
    """Issue a certificate, and write `path`.pem, .key and .ca. Return the three TLS settings."""
    pair = sign(ca, "test", Role.GATEWAY, path.name, hosts=hosts, days=days)
    contents = {"pem": pair.certificate_pem, "key": pair.key_pem, "ca": ca.certificate_pem}
    for suffix, content in contents.items():
        path.with_suffix(f".{suffix}").write_bytes(content)
    return {"certificate": f"{path}.pem", "key": f"{path}.key", "ca": f"{path}.ca"}


def settings_for(address, **fields):
    """Return an acquirer's settings, with times that a busy machine does not reach."""
    times = {"timeout_ms": int(LIMIT_S * 1000), "echo_ms": int(LIMIT_S * 1000)}
    return Acquirer("bank", address, ("CREDIT",), **times | fields)


@asynccontextmanager
async def run_in_background(coroutine):
    """Run a coroutine until the block ends, and raise any error that it had."""
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@asynccontextmanager
async def run_link(address, log=None, **fields):
    """Yield a running `Link`, which appends its log lines to the list `log`."""
    settings, lines = settings_for(address, **fields), [] if log is None else log
    link = Link(
        settings,
        connect_to_acquirer,
        lambda kind, detail: lines.append(detail),
        wall_ms,
        lambda link, response: False,
    )
    async with run_in_background(link.run()):
        yield link
