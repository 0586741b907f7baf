"""Generates weeks of untidy trading, stores them in either engine, and cuts daily files."""

import json
import random
from contextlib import closing, contextmanager
from datetime import datetime

import msgspec
from msgspec.structs import replace

from deploy.operations.ledger_export import verify_export
from deploy.reconciliation.model import Period
from kessai_wire.keys import business_date_of, terminal_of
from kessai_wire.values import JST
from node.ledger.clock import correction_command
from node.ledger.commands import Service, Type, idempotency_key
from node.ledger.horizon import Calendar, add_days, read_horizon
from node.ledger.retention import Order, order_command
from node.postgres import transfer
from node.postgres.connection import connect
from node.postgres.record_source import DatabaseRecords
from node.replication.interface import Write
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.storage.export import export_lines
from node.storage.record_source import StoredRecords
from node.storage.schema import Meta
from node.storage.selection import Selection, export_selection
from node.storage.snapshot import FrozenLedger
from tests.deploy.reconciliation.trading_day import format_csv, save_as_excel
from tests.node.ledger.acquired_days import answer, change, outbox_items
from tests.node.ledger.harness import LedgerHarness
from tests.node.ledger.retained_days import plan_for
from tests.node.storage.parts import WAIT_S, opened

DAY_MS = 86_400_000
PENDING_ROWS = 40
"""No generated payment is pending for more rows than this."""

_TERMINALS = {"T": "A", "T-1": "A", "T1": "A", "time": "B", "U": "B"}
_FOLLOW_UPS = [Type.REFUND] * 4 + [Type.CAPTURE] * 2 + [Type.VOID, Type.REVERSAL]


class LongLedger(LedgerHarness):
    """Has late terminals, follow-ups anywhere, held messages, a wrong clock and retention."""

    def __init__(self, seed, steps=240):
        super().__init__()
        self.rng = rng = random.Random(seed)
        self._payments = []
        self.sent = {}
        self.apply(self.command(Service.CREDIT, Type.SALE, terminal="Z", merchant="IDLE"))
        for step in range(steps):
            self.now_ms += rng.choice([500, rng.randrange(DAY_MS // 5)])
            if seed % 3 == 1 and step == steps // 2:
                self.now_ms -= 3 * DAY_MS
                self.apply(correction_command(self.now_ms + 1))
            commands = [self._next_command() for _ in range(rng.randint(1, 2))]
            self.apply(*commands, *self._respond())
        if seed % 3 == 2:
            self._archive()

    def _next_command(self):
        rng = self.rng
        terminal = rng.choice(list(_TERMINALS))
        if self._payments and rng.random() < 0.55:
            of = rng.choice(rng.choice([self._payments[-4:], self._payments[::5]]))
            terminal = rng.choice([terminal, terminal_of(of)])
            kind = rng.choice(_FOLLOW_UPS)
        else:
            of = ""
            kind = rng.choice([Type.SALE, Type.SALE, Type.AUTHORISE])
        amount = rng.choice([1, 100]) if kind == Type.REFUND else 1000
        place = {"terminal": terminal, "merchant": _TERMINALS[terminal]}
        command = self.command(Service.CREDIT, kind, amount, of=of, **place)
        date = add_days(Calendar().date_at(self.now_ms), rng.choice([0] * 12 + [-1, -9, 4]))
        key = idempotency_key(terminal, date, command.stan, kind)
        if not of:
            self._payments.append(key)
        acquirer = "" if of else rng.choice(["cards"] * 10 + ["other", ""])
        return replace(command, key=key, business_date=date, acquirer=acquirer)

    def _respond(self):
        rng = self.rng
        for item in outbox_items(self.storage):
            self.sent[item.rrn, item.command.type] = item
            if item.held_code:
                if rng.random() < 0.02:
                    yield change(rng.choice([Type.DISMISS, Type.RESEND]), item)
            elif item.original_rrn and rng.random() < 0.06:
                yield change(Type.HOLD, item)
            elif rng.random() < 0.5 or self.index % 6 == 0:
                code = rng.choice(["00"] * 12 + ["05", "68"])
                yield answer(item, code, needs_reversal=code == "68")

    def _archive(self):
        for terminal, merchant in _TERMINALS.items():
            self.apply(self.command(0, Type.CLOSE, terminal=terminal, merchant=merchant))
        self.apply(order_command(Order(8, Calendar().date_at(self.now_ms))))
        for step in plan_for(self.storage, read_horizon(self.storage), self.now_ms)[0]:
            self.apply(order_command(Order(groups=step.groups)))
        assert read_horizon(self.storage).removed

    def freeze(self):
        last = Entry(self.index, 1, b"", b"")
        return FrozenLedger(Meta("", cluster_id="c"), last, self.storage, tuple, lambda: None)

    def export(self):
        return list(export_lines(self.freeze(), "a1"))

    def cut_file(self):
        """Return a period, its file with some rows missing or of other days, and the one before."""
        rng = self.rng
        sent = [each for each in self.sent.values() if each.command.acquirer == "cards"]
        at_ms = rng.choice(sent).stamp_ms
        date = Calendar().date_at(at_ms)
        dates, since_ms, until_ms = rng.choice(
            [
                ((date,), None, None),
                ((add_days(date, -2), date), None, at_ms),
                ((), at_ms - DAY_MS, at_ms),
                ((), at_ms + 100, at_ms + DAY_MS),
                ((), self.now_ms - DAY_MS, None),
            ]
        )
        merchants = rng.choice([()] * 6 + [("A",), ("B", "IDLE"), ("A", "NONE")])
        period = Period(dates, since_ms, until_ms, merchants)
        write = rng.choice([str, str, save_as_excel])
        rows = [
            [write(f"{rng.randrange(300):09X}00F"), "", "SALE", 5, "00", "", "A", "T", date, ""]
        ]
        rows[0][-1] = _format_time(at_ms)
        previous = []
        for item in sent:
            command = item.command
            day = business_date_of(command.key)
            is_due = period.overlaps(day, day, item.stamp_ms, item.stamp_ms)
            original = item.original_rrn if rng.random() < 0.9 else ""
            cells = [write(item.rrn), write(original), Type(command.type).name]
            cells += [command.amount_minor, "00", "", command.merchant, command.terminal]
            cells += [day, _format_time(item.stamp_ms)]
            if rng.random() < (0.8 if is_due else 0.03):
                rows.append(cells)
            if period.starts_after(day, item.stamp_ms) and rng.random() < 0.8:
                previous.append(cells)
        return period, format_csv(rows), format_csv(previous[-20:])


def _format_time(at_ms):
    return datetime.fromtimestamp(at_ms / 1000, JST).isoformat(timespec="milliseconds")


@contextmanager
def in_store(ledger, folder):
    """Yield a real store's records, which were flushed at random entries."""
    store, _, _ = opened(folder)
    with closing(store):
        entries, chain = [], GENESIS_HASH
        for index, payload in ledger.log:
            chain = chain_hash(chain, index, 1, payload)
            entries.append(Entry(index, 1, payload, chain))
        store.write(Write(1, 1, 1, None, tuple(entries)))
        for entry in entries:
            store.apply([entry])
            if ledger.rng.random() < 0.05:
                store.open_flushed_view().result(WAIT_S).close()
        yield StoredRecords(store)


@contextmanager
def in_database(ledger, dsn):
    """Yield the records of a PostgreSQL database with this ledger."""
    transfer.load(dsn, "tokyo", ledger.freeze(), ledger.log_format, ledger.now_ms)
    with connect(dsn) as connection:
        yield DatabaseRecords(connection)


def export_from(source, wanted):
    """Return the lines of a selection, which is encoded and decoded as in a request."""
    received = msgspec.json.decode(msgspec.json.encode(wanted), type=Selection)
    chunks = export_selection(source, received, "a1")
    return verify_export((line for chunk in chunks for line in chunk), 0)


def list_records(lines):
    return [each for each in map(json.loads, lines) if each["kind"] == "record"]
