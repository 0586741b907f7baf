"""Runs `AcquirerFront` in virtual time, over an in-memory ledger and a scripted acquirer."""

import asyncio
import functools
import random

from kessai_wire.control_pb2 import NodeStatus
from loadtest.verification.simulator.loop import Timeline, VirtualLoop
from node.acquirers.front import AcquirerFront
from node.acquirers.messages import MESSAGE_TYPE, Kind, Response
from node.engine import InquiryResult, NotLeader
from node.ledger.admission import admit
from node.ledger.apply import inquire
from node.ledger.availability import with_log_format_check
from node.ledger.commands import Service, Type
from node.ledger.tables import find_open_outboxes, list_decisions
from node.settings import Acquirer
from tests.node.ledger.harness import LedgerHarness

COMMIT_S = 0.002
LATENCY_S = 0.3


def in_virtual_time(test):
    """Run an async test to its end on a virtual loop. It fails if it needs over an hour."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        timeline, tasks = Timeline(), []
        loop = VirtualLoop("test", timeline, random.Random(1))
        loop.enter(lambda: tasks.append(loop.create_task(test(*args, **kwargs))))
        while not tasks[0].done() and timeline.now < 3_600_000:
            timeline.run(timeline.now + 1000)
        loop.enter(lambda: [task.cancel() for task in list(loop._tasks)])
        timeline.run(timeline.now + 1)
        loop.kill()
        tasks[0].result()

    return run


class MemoryEngine:
    """One node's engine on a shared `LedgerHarness`. It commits only while `is_serving`."""

    def __init__(self, ledger):
        self.ledger, self.is_serving = ledger, True

    def submit(self, command):
        if not self.is_serving:
            raise NotLeader("127.0.0.1:2")
        return asyncio.ensure_future(self._commit(command))

    async def _commit(self, command):
        await asyncio.sleep(COMMIT_S)
        ledger = self.ledger
        check = with_log_format_check(
            lambda: ledger.log_format, functools.partial(admit, ledger.storage)
        )
        return check([command])[0] or ledger.apply(command)[0]

    def status(self):
        return NodeStatus(log_format=self.ledger.log_format)

    async def require_current(self):
        await asyncio.sleep(COMMIT_S)

    async def inquire(self, key):
        await asyncio.sleep(COMMIT_S)
        return InquiryResult(inquire(self.ledger.storage, key), self.ledger.index)

    async def read_rows(self, table, keys):
        await asyncio.sleep(COMMIT_S)
        return self.ledger.storage.get(table, keys)

    async def find_open_outboxes(self):
        return find_open_outboxes(self.ledger.storage)

    async def list_decisions(self):
        return list_decisions(self.ledger.storage)


class ScriptedAcquirer:
    """Answers each request as `script(request)` says: with (code, delay in seconds), or never."""

    def __init__(self):
        self.script = lambda request: ("00", LATENCY_S)
        self.is_reachable = self.answers_echoes = True
        self.received, self.connections = [], []

    async def connect(self):
        if not self.is_reachable:
            raise ConnectionRefusedError("connection refused")
        self.connections.append(_Connection(self))
        return self.connections[-1]

    def disconnect(self):
        for connection in self.connections:
            connection.close()

    def summary(self):
        """List the received payment messages as in "SALE", or "SALE again" for a repeat."""
        return [f"{each.kind}{' again' * each.is_repeat}" for each in self.received]


class _Connection:
    def __init__(self, acquirer):
        self._acquirer, self.inbox = acquirer, asyncio.Queue()

    def send(self, request):
        if request.kind in (Kind.SIGN_ON, Kind.ECHO):
            action = ("00", 0.001) if self._acquirer.answers_echoes else None
        else:
            self._acquirer.received.append(request)
            action = self._acquirer.script(request)
        if action is not None:
            code, delay_s = action
            kind, amount = MESSAGE_TYPE[request.kind], request.amount_minor
            response = Response(kind, request.rrn, code, amount, "A12345")
            asyncio.get_running_loop().call_later(delay_s, self.inbox.put_nowait, response)

    async def receive(self):
        if isinstance(item := await self.inbox.get(), Exception):
            raise item
        return item

    def close(self):
        self.inbox.put_nowait(ConnectionResetError("connection closed"))


class Centre:
    """A ledger, the acquirers "cards" (CREDIT) and "bank" (J_DEBIT), and nodes that use them."""

    def __init__(self, *, is_shared=False, **settings):
        self.ledger = LedgerHarness()
        self.cards, self.bank = ScriptedAcquirer(), ScriptedAcquirer()
        self.logged = []
        self.hosts = {}  # further acquirer hosts, by address
        self._is_shared = is_shared
        settings = {"remembers_reversals": True, "timeout_ms": 2000, **settings}
        self.settings = [
            Acquirer("cards", "127.0.0.1:1", ("CREDIT",), **settings),
            Acquirer("bank", "127.0.0.1:1", ("J_DEBIT",), **settings),
        ]

    async def start_node(self, *, is_serving=True, find_linked_peer=None, without_acquirer=()):
        """Start a node, and return its front, which also has `engine` and `task`."""
        engine = MemoryEngine(self.ledger)
        engine.is_serving = is_serving
        front = AcquirerFront(
            engine,
            self.settings,
            lambda each: self.hosts.get(each.address, getattr(self, each.name)).connect(),
            without_acquirer=without_acquirer,
            log=lambda kind, detail: self.logged.append(detail),
            clock_ms=lambda: self.ledger.now_ms,
            is_serving=lambda: engine.is_serving,
            on_response_time=lambda acquirer, seconds: None,
            is_shared=self._is_shared,
            find_linked_peer=find_linked_peer,
        )
        front.engine, front.task = engine, asyncio.create_task(front.run())
        await asyncio.sleep(0.01)
        return front

    def sale(self, service=Service.CREDIT, **fields):
        return self.ledger.command(service, Type.SALE, **fields)

    def is_drained(self):
        return not find_open_outboxes(self.ledger.storage)


def link_status(front, name="cards"):
    status = NodeStatus()
    front.add_to(status)
    return next(each for each in status.acquirers if each.name == name)
