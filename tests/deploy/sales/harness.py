"""One real node of either engine and the sales site, in the test's process, over TLS."""

import asyncio
import csv
import io
import threading
from contextlib import AsyncExitStack, contextmanager
from itertools import count

import httpx
from msgspec.structs import replace

from coordinator.tls.connections import Credentials
from deploy.sales.certificates import client_context
from deploy.sales.server import serving
from deploy.tls import certificates
from kessai_wire import settlement_pb2 as pb
from node.api import control, messages, sales
from node.api.access import Access
from node.api.server import build_server, listen
from node.ledger.commands import Type
from node.ledger.horizon import Calendar
from node.ledger.retention import Order, order_command
from node.postgres.errors import DatabaseError
from node.storage.sales import READ_ERRORS, SalesReader
from tests.deploy import small
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command
from tests.node.postgres import nodes
from tests.waiting import LIMIT_S

DAY = "2026-11-23"
NOON_MS = 1_795_402_800_000


class SalesHarness:
    """`now_ms` is the clock of the site and of the embedded engine."""

    def __init__(self, folder, loop, now_ms):
        self.topology = replace(small.topology(), tls=str(folder / "tls"))
        certificates.create(folder / "tls", self.topology)
        self.node_tls = Credentials(folder / "tls/a1")
        self.now_ms = now_ms
        self._folder, self._loop, self._stans, self._contexts = folder, loop, count(1), {}

    async def start(self, stack, dsn):
        if dsn:
            self.engine = await stack.enter_async_context(nodes.serving(dsn))
            reader = self.engine.open_sales_day, (DatabaseError,)
        else:
            node = leading(self._folder / "a1", lambda: self.now_ms, eviction_ms=600_000)
            self.engine = await stack.enter_async_context(node)
            reader = SalesReader(self.engine._store).open_day, READ_ERRORS
        handlers = [control.build_handler(self.engine), sales.build_handler(*reader, self.node_tls)]
        self.server = build_server(
            handlers, services=[], health=None, message_bytes=65536, access=Access(self.node_tls)
        )
        listen(self.server, self.topology.nodes[0].peers, self.node_tls.server())
        await self.server.start()
        stack.push_async_callback(self.server.stop, 0)

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(LIMIT_S)

    def submit(self, *commands):
        async def answers():
            return await asyncio.gather(*map(self.engine.submit, commands))

        return self.run(answers())

    def command(self, amount, kind=Type.SALE, **fields):
        return make_command(next(self._stans), kind, amount_minor=amount, **fields)

    def pay(self, amount, kind=Type.SALE, **fields):
        return self.submit(self.command(amount, kind, **fields))[0]

    def close(self, merchant="M0001", terminal="T0001"):
        request = pb.CloseRequest(
            merchant_id=merchant,
            terminal_id=terminal,
            business_date=20261123,
            stan=next(self._stans),
        )
        return self.submit(messages.close_command(request))[0]

    def archive(self):
        """Make `DAY` an archived date. Its records stay, because no order deletes them."""
        calendar = Calendar(first=20261125, start_ms=self.pay(1).settled_at_ms)
        self.submit(order_command(Order(1, 20261124, calendar)))

    def get(self, path, merchant="M0001", verify=None):
        if merchant not in self._contexts:
            self._contexts[merchant] = client_context(self.topology, merchant)
        verify = verify or self._contexts[merchant]
        return httpx.get(self.url + path, verify=verify, trust_env=False, timeout=LIMIT_S)

    def rows(self, query="", merchant="M0001"):
        return csv_rows(self.get(f"/sales.csv?{query}", merchant))


def csv_rows(response):
    return list(
        csv.DictReader(io.StringIO(response.raise_for_status().content.decode("utf-8-sig")))
    )


@contextmanager
def open_harness(folder, dsn="", now_ms=NOON_MS):
    loop, stack = asyncio.new_event_loop(), AsyncExitStack()
    harness, thread = (
        SalesHarness(folder, loop, now_ms),
        threading.Thread(target=loop.run_forever, daemon=True),
    )
    thread.start()
    try:
        harness.run(harness.start(stack, dsn))
        with serving(lambda: harness.topology, now_ms=lambda: harness.now_ms) as harness.url:
            yield harness
    finally:
        harness.run(stack.aclose())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
