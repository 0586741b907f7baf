"""A simulated archiver. It plans with the real code, and makes the mistakes that A1 to A4 allow.

Its target fails, or it crashes between storing rows and requesting their deletion. It reads stale
rows, delays and repeats commands, asks for too high a horizon, and names rows that must stay.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import islice
from typing import Final

from msgspec.structs import replace

from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.grpc import CallFailed, raise_if_failed
from loadtest.verification.simulator.hosts.node import ClusterContext, ExternalHost, call
from loadtest.verification.simulator.plan import Retention
from node.ledger.commands import Receipt
from node.ledger.horizon import Horizon, add_days, read_horizon
from node.ledger.retention import Order, order_command
from node.ledger.retention_plan import Step, copy_old_rows, plan
from node.ledger.retention_policy import ArchiveOrigin, Policy
from node.ledger.services import AUTHORISATION_LIFE_MS
from node.ledger.tables import DELETED, MemoryStorage, Table, business_date_of

_PAUSE_DATES: Final = (0.2, 0.6)
_STORE_S: Final = (0.002, 0.1)
_TIMEOUT_S: Final = 1.0
_PAGE_ROWS: Final = 40
_OBJECT_DIGEST: Final = "0" * 16
"""Each date has one object, because the simulated archive never loses any."""


class SimArchiver(ExternalHost):
    """Raises the horizon, stores old rows in `archive`, and has them deleted.

    `archive` keeps every version of a row. `on_order` gets the keys that are about to be deleted.
    """

    def __init__(
        self,
        sim: ClusterContext,
        retention: Retention,
        archive: set[bytes],
        on_order: Callable[[Collection[str]], None],
    ) -> None:
        super().__init__("archiver", sim)
        self.is_stopped = False
        self.clock_error_ms = 0.0
        self._retention = retention
        self._archive = archive
        self._on_order = on_order
        self._rng = sim.rngs.of(self.name)
        self._noted_date = 0
        self._earlier_rows = MemoryStorage()

    def start(self) -> None:
        """Start archiving, a few times on each business date."""
        self.loop.enter(
            lambda: self.loop.create_task(self._run()).add_done_callback(raise_if_failed)
        )

    async def _run(self) -> None:
        """Archive again and again. An error or a crash ends only the current pass."""
        while not self.is_stopped:
            await asyncio.sleep(self._rng.uniform(*_PAUSE_DATES) * self._retention.day_ms / 1000)
            with suppress(CallFailed):
                await self._raise_horizon()
                for step in self._plan():
                    await self._store(step)
                    self._on_order(step.records)
                    objects = dict.fromkeys(map(business_date_of, step.records), _OBJECT_DIGEST)
                    await self._send(Order(groups=step.groups, objects=objects))

    def _has_fault(self, what: str) -> bool:
        """Draw whether the fault `what` happens now, and report it."""
        happens = self._rng.random() < self._retention.fault_share
        if happens:
            self._sim.emit(EventKind.ARCHIVER_FAULT, self.name, what)
        return happens

    def _today(self) -> int:
        """Return the business date on the archiver's own clock."""
        return self._retention.calendar.date_at(self._sim.wall_ms(self.clock_error_ms))

    async def _raise_horizon(self) -> None:
        """Have the ledger note a new date, and ask for the horizon that goes with it."""
        days, today = self._retention.days, self._today()
        if today != self._noted_date:
            kept = 0 if self._has_fault("asks for too high a horizon") else days
            await self._send(Order(days, add_days(today, -kept), self._retention.calendar))
            self._noted_date = today

    def _plan(self) -> list[Step]:
        """Copy the old rows of any replica, which may lag or be discarded, and plan the orders."""
        running = [node.running for node in self._sim.nodes.values() if node.running]
        if not running:
            return []
        rows = self._rng.choice(running).store.copy_rows()
        sources = [rows, self._earlier_rows] if self._has_fault("reads stale rows") else [rows]
        self._earlier_rows = rows

        def read(table: Table, after: str, end: str) -> dict[str, bytes]:
            """Return a page of a key range."""
            found = (row for row in self._rng.choice(sources).scan(table) if after < row[0] < end)
            return dict(islice(found, _PAGE_ROWS))

        horizon, stamp_ms, copy = read_horizon(rows), self._sim.wall_ms(), MemoryStorage()
        is_careless = self._has_fault("names rows that must stay")
        if is_careless:
            stamp_ms += AUTHORISATION_LIFE_MS
            horizon = Horizon(self._today(), stamp_ms)
        copy_old_rows(read, horizon.date, copy)
        if is_careless:
            copy.put(Table.OUTBOX, [(key, DELETED) for key, _ in copy.scan(Table.OUTBOX)])
        return list(plan(copy, horizon, stamp_ms, Counter()))

    async def _store(self, step: Step) -> None:
        """Store a step's rows. Raises `CallFailed` if the target fails or the archiver crashes."""
        await asyncio.sleep(self._rng.uniform(*_STORE_S))
        if self._has_fault("cannot store an object"):
            raise CallFailed("the archive's target has failed")
        self._archive.update(step.records.values(), step.closings.values())
        if self._has_fault("crashes before its order"):
            self._noted_date = 0
            raise CallFailed("the archiver has crashed")

    async def _send(self, order: Order) -> None:
        """Send an order, or delay or repeat it. Raises `CallFailed`."""
        is_delayed = self._has_fault("delays an order")
        if is_delayed or self._has_fault("repeats an order"):
            self.loop.create_task(self._submit_late(order)).add_done_callback(raise_if_failed)
        if not is_delayed:
            await self._submit(order)

    async def _submit_late(self, order: Order) -> None:
        """Submit an order up to three business dates late."""
        await asyncio.sleep(self._rng.uniform(0, 3) * self._retention.day_ms / 1000)
        with suppress(CallFailed):
            await self._submit(order)

    async def _submit(self, order: Order) -> None:
        """Have the leader commit an order. Raises `CallFailed`."""
        sim = self._sim
        policy = Policy(self._retention.days, self.name)
        command = order_command(replace(order, policy=policy, archive=ArchiveOrigin(self.name)))
        leader = sim.etcd.leader
        if self.is_stopped or leader is None or leader.node not in sim.nodes:
            raise CallFailed("the order was not sent")
        answer = await call(
            sim, self.name, leader.node, "retain", lambda at: at.engine.submit(command), _TIMEOUT_S
        )
        if not isinstance(answer, Receipt):
            raise CallFailed(answer.message)
