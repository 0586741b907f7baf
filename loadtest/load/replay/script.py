"""A compiled replay: each terminal's scheduled requests, in a temporary SQLite file."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import apsw
from msgspec.structs import replace

from loadtest.client.request import REVERSIBLE, Request, Type
from loadtest.client.services import Service
from loadtest.evidence.replay_rows import SETUP_PREFIX
from loadtest.load.traffic import Action, TrafficGenerator, dcc_offer

SCHEMA: Final = """
CREATE TABLE steps(terminal, stan, at_ms, service, type, amount, setup, original,
    PRIMARY KEY (terminal, stan)) WITHOUT ROWID"""


class Step(NamedTuple):
    """One request. `original` is the STAN of an earlier step of the same terminal, or 0."""

    terminal: int
    stan: int
    at_ms: float
    service: int
    type: int
    amount: int
    setup: bool
    original: int


class Script:
    """Reads steps one at a time, so memory does not depend on the length of the replay."""

    def __init__(self, path: Path) -> None:
        self._database = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)

    def steps(self, terminal: int, first: int = 1) -> Iterator[Step]:
        """Yield a terminal's replay steps in order, from the sequence number (STAN) `first`."""
        query = "SELECT * FROM steps WHERE terminal = ? AND stan = ?"
        for stan in itertools.count(first):
            if not (found := self._database.execute(query, (terminal, stan)).get):
                return
            yield Step(*found)


class ReplayedTraffic(TrafficGenerator):
    """Sends one terminal's steps, with generated ids and card tokens."""

    def __init__(
        self, script: Script, *, seed: int, number: int, tag: str, business_date: int
    ) -> None:
        super().__init__(seed=seed, number=number, tag=tag, business_date=business_date)
        self._script = script
        self._steps = script.steps(number)

    def next(self) -> Action:
        """Return the request for this terminal's next step of the replay."""
        return Action(self._build(next(self._steps)))

    def after_slip(self, request: Request) -> Request | None:
        """Always return None, so that a timed-out payment is retried instead of reversed.

        The replay file says that the payment was made.
        """
        return None

    def take_back(self, request: Request) -> Request | None:
        """Return the request that reverses `request`; None if its type cannot be reversed."""
        if request.type not in REVERSIBLE:
            return None
        return replace(request, type=Type.REVERSAL, original_key=request.key)

    def _build(self, step: Step) -> Request:
        """Build the request for a step of the replay script."""
        service, kind = Service(step.service), Type(step.type)
        if step.original:
            original = self._build(next(self._script.steps(step.terminal, step.original)))
            # Without an offer, the ledger uses the original's.
            request = replace(self.follow(original, kind, step.amount), dcc=None)
        else:
            card = "account" if service.facts.top_ups else f"card{step.stan}"
            dcc = dcc_offer(self._random, step.amount) if service is Service.DCC else None
            request = self.request(service, kind, step.amount, f"{self.terminal}-{card}", dcc)
        terminal = SETUP_PREFIX + self.terminal[1:] if step.setup else self.terminal
        return replace(request, terminal=terminal, stan=step.stan, card_last4="")
