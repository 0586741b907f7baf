"""Spreads the random trading days over many business dates, and archives the old ones."""

import random
import re
from bisect import bisect_right
from collections import Counter
from operator import itemgetter

from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.commands import Type, encode_batch
from node.ledger.horizon import Calendar, add_days, read_horizon
from node.ledger.retention import Order, decode_order, order_command
from node.ledger.retention_plan import copy_old_rows, plan
from node.ledger.retention_policy import ArchiveOrigin, PassReport, Policy
from node.ledger.tables import MemoryStorage, Table, business_date_of
from tests.node.ledger.acquired_days import acquired_day
from tests.node.ledger.harness import DATE, START_MS

DAY_MS = 86_400_000
_STANS_PER_DATE = 5


def plan_for(storage, horizon, stamp_ms):
    """Return the archiver's steps for a ledger, and its count of the records that stay."""

    tables = {table: list(storage.scan(table)) for table in Table}

    def read(table, after, end):
        start = bisect_right(tables[table], after, key=itemgetter(0))
        return {key: row for key, row in tables[table][start : start + 7] if key < end}

    copy, kept = MemoryStorage(), Counter()
    copy_old_rows(read, horizon.date, copy)
    return list(plan(copy, horizon, stamp_ms, kept)), kept


def _redate(command):
    """Give a command the date that its STAN implies. Some terminals' clocks are days ahead."""

    def with_date(found):
        stan = int(found[1])
        return f".{add_days(DATE, stan % 900 // _STANS_PER_DATE + 3 * (stan % 7 == 0))}.{found[1]}."

    key, original, memo = (
        re.sub(rf"\.{DATE}\.(\d{{6}})\.", with_date, text)
        for text in (command.key, command.original_key, command.memo)
    )
    date = business_date_of(key) if command.business_date else 0
    return replace(command, key=key, original_key=original, memo=memo, business_date=date)


def under_policy(command, rng):
    """Give an ARCHIVE command a policy and its objects. Some policies differ from the usual one."""
    if command.type != Type.ARCHIVE:
        return command
    order = decode_order(command.memo)
    dates = {business_date_of(key) for group in order.groups for key in group.records}
    order = replace(
        order,
        policy=rng.choice([None, Policy(2, "/a"), Policy(1, "/b"), *[Policy(1, "/a")] * 12]),
        is_confirmed=rng.random() < 0.3,
        objects=dict.fromkeys(sorted(dates), rng.choice("ab") * 16),
        adopted={f"20200101/{rng.choice('cd') * 16}": 5},
        archive=rng.choice([None, ArchiveOrigin("c1", 2, 20200103)]),
        report=rng.choice([None, PassReport(unclosed_records=1, unclosed_terminals=("M/T",))]),
    )
    return order_command(order)


def retained_days(seed, length, choose_groups=None):
    """Generate entries with a retention of one date. Each order is planned an entry earlier."""
    rng, storage, batches, orders, count = random.Random(seed), MemoryStorage(), [], [], 0
    for _, commands in acquired_day(seed, length):
        count += sum(bool(each.business_date) for each in commands)
        stamp_ms = START_MS + count * DAY_MS // (3 * _STANS_PER_DATE)
        batch = [*map(_redate, commands), *map(order_command, orders)]
        batches.append((stamp_ms, batch))
        apply_payload(storage, len(batches), encode_batch(stamp_ms, tuple(batch)))
        orders = [Order(1, Calendar().date_at(stamp_ms))] if rng.random() < 0.4 else []
        if choose_groups is not None:
            orders.append(Order(groups=choose_groups(rng, storage)))
        elif rng.random() < 0.4:
            steps, _ = plan_for(storage, read_horizon(storage), stamp_ms)
            orders += [Order(groups=step.groups) for step in steps]
    return batches
