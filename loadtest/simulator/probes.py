"""Hosts that ask what no terminal under load asks, to provoke an answer that must not be."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final

from kessai_client.wire import encode
from kessai_wire.settlement_pb2 import SettleRequest
from loadtest.client.history import Intent, Line, Result, ResultRecord
from loadtest.client.request import CardWrite, Request, Type
from loadtest.client.services import Service
from loadtest.load.traffic import RequestBuilder
from loadtest.simulator.grpc import Unanswered, result
from loadtest.simulator.node import ClusterContext, Life, Outsider, call
from loadtest.simulator.terminals import BUSINESS_DATE
from node.api import messages
from node.engine import Current
from node.ledger.admission import Refusal
from node.ledger.commands import Command, Outcome, Receipt


class Probe(Outsider, ABC):
    """Somebody who asks something of any node every so often.

    `lines` is what terminals write down.
    """

    def __init__(
        self,
        name: str,
        chance: str,
        every_s: tuple[float, float],
        ground: ClusterContext,
        lines: Sequence[Line],
    ) -> None:
        super().__init__(name, ground)
        self._every_s = every_s
        self._lines = lines
        self._draw = ground.dice.of(chance)

    def start(self) -> None:
        """Begin to ask."""
        self.loop.enter(self._ask_later)

    def _ask_later(self) -> None:
        self.loop.call_later(self._draw.uniform(*self._every_s), self._ask)

    def _ask(self) -> None:
        self._ask_later()
        question = self._question()
        if question is not None:
            self.loop.create_task(self._hear(question)).add_done_callback(result)

    async def _hear(self, question: Awaitable[object]) -> None:
        with suppress(Unanswered):
            await question

    @abstractmethod
    def _question(self) -> Awaitable[object] | None:
        """What to ask now, and what to make of the answer; None: nothing."""

    def _any_node(self) -> str:
        return self._draw.choice(sorted(self._ground.setup.nodes))


_NEWEST: Final = 12
"""Headquarters ask after one of so many lines that terminals wrote last: what is new is soonest
denied."""


class Headquarters(Probe):
    """Any node must know what a terminal has heard of (R1)."""

    def __init__(self, ground: ClusterContext, lines: Sequence[Line]) -> None:
        super().__init__("hq", "headquarters", (0.02, 0.2), ground, lines)

    def _question(self) -> Awaitable[object] | None:
        heard = [
            line
            for line in self._lines[-_NEWEST:]
            if isinstance(line, ResultRecord) and line.result is Result.OK
        ]
        return self._inquire(self._draw.choice(heard).key, self._any_node()) if heard else None

    async def _inquire(self, key: str, node: str) -> None:
        """What a promotion with loss gives up may be missing, so after one nothing is judged."""

        def work(life: Life) -> Awaitable[Current]:
            return life.engine.inquire(key)

        current = await call(self._ground, self.name, node, "inquiry", work, 0.5)
        if current.record is None and self._ground.promoted_ms < 0:
            self._ground.broken("R1", f"{node} does not know {key}, which a terminal had heard of")


_OTHERS: Final = 40
"""The second shop looks for others' sales among so many lines that terminals wrote last."""


class SecondShop(Probe):
    """A shop whose clerk does not wait, and which takes back what is not its own.

    It sells and voids in one breath: the void arrives while the sale is being settled, and must not
    be refused as if there were no sale (C5). And it says of other shops' e-money sales that the
    card was not written: whether one was taken back so is for the checkers to find.
    """

    def __init__(self, ground: ClusterContext, lines: Sequence[Line]) -> None:
        super().__init__("second-shop", "second-shop", (0.1, 0.6), ground, lines)
        self._till = RequestBuilder("SHOP-SECOND", "TSECOND", BUSINESS_DATE, self._draw)

    def _question(self) -> Awaitable[object]:
        node = self._any_node()
        others = [
            line.request
            for line in self._lines[-_OTHERS:]
            if isinstance(line, Intent)
            and (line.request.service, line.request.type) == (Service.E_MONEY, Type.SALE)
        ]
        if others and self._draw.random() < 0.3:
            sale = self._draw.choice(others)
            advice = self._till.follow(sale, Type.ADVICE, 0, card_write=CardWrite.NOT_WRITTEN)
            return self._settle(node, advice)
        sale = self._till.request(Service.CREDIT, Type.SALE, 1200, "tok-second")
        return self._sell_and_void(node, sale, self._till.follow(sale, Type.VOID, 1200))

    async def _sell_and_void(self, node: str, sale: Request, void: Request) -> None:
        sold, voided = await self._settle(node, sale, void)
        approved = isinstance(sold, Receipt) and sold.outcome == Outcome.APPROVED
        if approved and isinstance(voided, Refusal):
            words = f"{node} settles {sale.key}, and refuses its void: {voided.message}"
            self._ground.broken("C5", words)

    async def _settle(self, node: str, *requests: Request) -> list[Receipt | Refusal]:
        """The answers to requests that arrive together, in this order."""

        async def work(life: Life) -> list[Receipt | Refusal]:
            return await asyncio.gather(*[life.engine.submit(_command(each)) for each in requests])

        return await call(self._ground, self.name, node, "settle", work, 2.0)


def _command(request: Request) -> Command:
    message = encode(request)
    assert isinstance(message, SettleRequest), request
    command = messages.settle_command(message)
    assert isinstance(command, Command), command
    return command
