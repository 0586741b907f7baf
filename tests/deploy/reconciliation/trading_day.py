"""The real ledger and the test acquirer's books, with messages that a test delivers or loses."""

import copy
import csv
import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from msgspec.structs import astuple, replace

from deploy.acquirer.books import Books
from deploy.reconciliation.references import read_as_number
from kessai_wire.values import JST
from node.acquirers import policy
from node.ledger.commands import AcquirerResult, Service, Type, idempotency_key, result_command
from node.storage import export
from tests.node.ledger.acquired_days import outbox_items
from tests.node.ledger.harness import DATE, LedgerHarness

HEADER = (
    "rrn,original_rrn,type,amount,response_code,approval_code,merchant,terminal,business_date,"
    "processed_at"
)


class TradingDay:
    """A ledger and the books of its acquirer `cards`. Methods return outbox items."""

    def __init__(self, **settings):
        self.ledger, self.books, self.date = LedgerHarness(), Books(**settings), DATE

    def queue(self, kind, amount=1000, *, of=None, acquirer="cards", terminal="T1"):
        """Commit a payment or a follow-up, and send nothing."""
        original = of.command.key if of else ""
        command = self.ledger.command(Service.CREDIT, kind, amount, of=original, terminal=terminal)
        key = idempotency_key(terminal, self.date, command.stan, kind)
        self.ledger.apply(
            replace(command, key=key, business_date=self.date, acquirer="" if of else acquirer)
        )
        return next(each for each in outbox_items(self.ledger.storage) if each.command.key == key)

    def send(self, item):
        """Let the acquirer process a message, and return its response."""
        return self.books.handle(policy.request_for(item, is_repeat=False), self.ledger.now_ms)

    def deliver(self, item):
        """Send a message and commit the response."""
        response = self.send(item)
        if item.original_rrn:
            kind, result = Type.ACKNOWLEDGE, AcquirerResult(item.rrn, response.code)
        else:
            kind, result = Type.RESOLVE, policy.result_of_response(item, response)
        self.ledger.apply(result_command(kind, item.payment_key, result))
        return item

    def pay(self, kind=Type.SALE, amount=1000, **options):
        return self.deliver(self.queue(kind, amount, **options))

    def give_up(self, item):
        """Decline a pending payment, and return the reversal that this queues."""
        result = policy.give_up(item, "timeout")
        self.ledger.apply(result_command(Type.RESOLVE, item.payment_key, result))
        return next(each for each in outbox_items(self.ledger.storage) if each.rrn == item.rrn)

    @contextmanager
    def lost(self) -> Iterator[None]:
        """Discard what the ledger commits in the block, as a forced failover does."""
        before = copy.deepcopy(self.ledger.storage)
        yield
        self.ledger.storage = before

    def start_next_day(self):
        self.books.entries.clear()
        self.date += 1
        self.ledger.now_ms += 86_400_000

    def export(self):
        rows = [{"kind": "meta", "node": "a1", "index": self.ledger.index}]
        rows += export.ledger_objects(self.ledger.storage)
        return [json.dumps(each) for each in (*rows, {"kind": "end", "lines": len(rows)})]

    def rows(self):
        """Return the daily file's rows, as lists of text."""
        return [
            [*map(str, cells), datetime.fromtimestamp(at_ms / 1000, JST).isoformat()]
            for *cells, at_ms in map(astuple, self.books.entries)
        ]


def format_csv(rows, header=HEADER):
    csv.writer(text := io.StringIO()).writerows(rows)
    return f"{header}\r\n{text.getvalue()}"


def trade(day, rng, payments, *, delay_ms=0):
    """Make payments of every kind, and deliver all their messages, `delay_ms` apart."""
    for _ in range(payments):
        amount, terminal = rng.randrange(100, 50_000), f"T{rng.randrange(5)}"
        kind = rng.choice(["sale", "capture", "refund", "void", "reversal", "timeout", "unsent"])
        first = Type.AUTHORISE if kind == "capture" else Type.SALE
        day.ledger.now_ms += delay_ms
        item = day.queue(first, amount, terminal=terminal)
        if kind in ("timeout", "unsent"):
            if kind == "timeout":
                day.send(item)
            day.ledger.now_ms += delay_ms
            day.deliver(day.give_up(item))
            continue
        day.deliver(item)
        if kind != "sale":
            part = amount // 2 if kind in ("capture", "refund") else amount
            day.pay(Type[kind.upper()], part, of=item, terminal=terminal)


def save_as_excel(rrn):
    """Return what Excel writes to a CSV file for a cell that it has read as an RRN."""
    if (number := read_as_number(rrn)) is None:
        return rrn
    return f"{number:.2E}" if "E" in rrn else f"{number:.0f}"
