"""Generates random trading days at two terminals, so that commands often conflict.

A day comes from a seed and a length, and a shorter day of the same seed is its beginning: so a
failure shrinks to the command that shows it.
"""

import random
from typing import Any, Final

from hypothesis import strategies as st

from node.ledger.apply import apply_payload
from node.ledger.commands import (
    CardWrite,
    Command,
    Receipt,
    Service,
    ServiceTotal,
    Type,
    encode_batch,
    idempotency_key,
)
from node.ledger.services import ALLOWED, AUTHORISATION_LIFE_MS, BEGINS, NAMES_ORIGINAL
from node.ledger.tables import MemoryStorage
from tests.node.ledger.harness import DATE, START_MS, LedgerHarness

TERMINALS: Final = ("T1", "T2")
MERCHANTS: Final = ("SHOP-1", "SHOP-2")
"""Both terminals are the first one's; now and then the other uses them too."""
BEGINNINGS: Final = [
    (service, kind)
    for service, kinds in ALLOWED.items()
    for kind in sorted(kinds & (BEGINS | {Type.BALANCE}))
    for _ in range(3 if service is Service.E_MONEY else 1)
]
Batches = list[tuple[int, list[Command]]]
"""Entries of a log: each a stamp and its commands."""


class _Day:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.harness = LedgerHarness()
        self.stans = dict.fromkeys(TERMINALS, 0)
        self.commands: list[Command] = []
        self.begun: list[Command] = []

    def next(self) -> Command:
        """Generate the next random command: a retry, a follow-up, a close or a new payment."""
        chance = self.random.random()
        if self.commands and chance < 0.06:
            return self.random.choice(self.commands)
        if self.begun and chance < 0.55:
            command = self.act(self.random.choice(self.begun[-8:]))
        elif self.commands and chance < 0.59:
            command = self.act(self.random.choice(self.commands))
        elif chance < 0.65:
            command = self.follow_up_before_original()
        elif chance < 0.69:
            expected = self.random.choice((None, None, (ServiceTotal(1, 1, 3),)))
            service = self.random.choice((0, 0, self.random.randint(1, 7)))
            fields = {"token": "", "expected": expected, "merchant": self.merchant(0.2)}
            command = self.make(self.terminal(), service, Type.CLOSE, **fields)
        elif self.begun and chance < 0.73:
            fields = {"of": self.random.choice(self.begun[-3:]).key, "token": "tok-a"}
            command = self.make(self.terminal(), Service.POINT, Type.EARN, 2, **fields)
        else:
            command = self.begin()
        self.commands.append(command)
        if command.type in BEGINS:
            self.begun.append(command)
        return command

    def terminal(self) -> str:
        """Pick a random terminal."""
        return self.random.choice(TERMINALS)

    def merchant(self, share_of_second):
        """Pick one of two merchants, the second with probability `share_of_second`."""
        return MERCHANTS[self.random.random() < share_of_second]

    def begin(self) -> Command:
        """Generate a random command that starts a new transaction."""
        service, kind = self.random.choice(BEGINNINGS)
        most = 12 if kind in (Type.TOP_UP, Type.EARN) else 4
        amount = 0 if kind == Type.BALANCE else self.random.randint(1, most)
        return self.make(
            self.terminal(),
            service,
            kind,
            amount,
            token=self.token(service),
            merchant=self.merchant(0.03),
        )

    def act(self, original: Command) -> Command:
        """Generate a random follow-up command, such as a refund, for `original`."""
        service = Service(original.service or 1)
        kind = self.random.choice(sorted(ALLOWED[service] & NAMES_ORIGINAL))
        terminal = original.terminal if self.random.random() < 0.8 else self.terminal()
        token = original.card_token if self.random.random() < 0.95 else self.token(service)
        exact = self.random.random() < 0.8 and kind != Type.REFUND
        amount = original.amount_minor if exact else self.random.randint(1, 3)
        merchant = self.merchant(0.1)
        named = {"of": original.key, "token": token, "merchant": merchant}
        return self.make(terminal, service, kind, max(1, amount), **named)

    def follow_up_before_original(self) -> Command:
        service, kind = self.random.choice(BEGINNINGS)
        terminal = self.terminal()
        stan = self.stans[terminal] + self.random.randint(2, 4)
        key = idempotency_key(terminal, DATE, stan, kind)
        early = Type.REVERSAL
        if self.random.random() < 0.2:
            early = self.random.choice(sorted(ALLOWED[service] & NAMES_ORIGINAL))
        return self.make(terminal, service, early, 1, of=key, token=self.token(service))

    def token(self, service: Service) -> str:
        """Pick a random card token, occasionally one that is declined for lack of funds."""
        if self.random.random() < 0.05:
            return "tok-NOFUNDS51"
        return self.random.choice(("tok-a", "tok-b"))

    def make(
        self, terminal: str, service: int, kind: Type, amount: int | None = None, **more: Any
    ) -> Command:
        """Build a command with the terminal's next sequence number, or rarely its last one."""
        # Now and then a terminal forgets to count on, and a key comes again with other content.
        self.stans[terminal] += self.random.random() < 0.95
        stan = max(1, self.stans[terminal])
        write = self.random.choice(list(CardWrite)[1:]) if kind == Type.ADVICE else CardWrite.NONE
        return self.harness.command(
            service, kind, amount, terminal=terminal, stan=stan, write=write, **more
        )


def day(seed: int, length: int) -> Batches:
    """Generate `length` commands in batches of 1 to 8. Time sometimes jumps past an expiry."""
    drawn = _Day(seed)
    stamp = START_MS
    batches: Batches = []
    room = 0
    for _ in range(length):
        if not room:
            stamp += drawn.random.choice((1, 1, 1, 1, AUTHORISATION_LIFE_MS))
            batches.append((stamp, []))
            room = drawn.random.randint(1, 8)
        batches[-1][1].append(drawn.next())
        room -= 1
    return batches


def days() -> st.SearchStrategy[Batches]:
    """Days of up to 100 commands."""
    return st.builds(day, seed=st.integers(0, 2**32 - 1), length=st.integers(1, 100))


def run(batches: Batches) -> tuple[MemoryStorage, list[tuple[Command, Receipt]]]:
    """Apply the batches, and return the ledger and each command's receipt."""
    storage = MemoryStorage()
    results: list[tuple[Command, Receipt]] = []
    for index, (stamp, batch) in enumerate(batches, 1):
        receipts = apply_payload(storage, index, encode_batch(stamp, tuple(batch)))
        results.extend(zip(batch, receipts, strict=True))
    return storage, results
