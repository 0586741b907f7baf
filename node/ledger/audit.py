"""Ledger consistency checks, and digests for comparing replicas."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from node.ledger import registry
from node.ledger.apply import apply_payload
from node.ledger.commands import (
    WITHOUT_RECORD,
    Command,
    Outcome,
    Service,
    ServiceTotal,
    Type,
    decode_batch,
    is_same_request,
)
from node.ledger.forward import (
    AccountForward,
    ClosingsForward,
    PeriodForward,
    add_totals,
    decode_forward,
)
from node.ledger.horizon import decode_horizon, needs_archive, read_horizon
from node.ledger.retention_policy import decode_count
from node.ledger.services import BEGINS, STORED_VALUE
from node.ledger.sums import PROBLEMS_MAX, AuditSums, accumulate_record, check_record, net_minor
from node.ledger.tables import (
    LedgerStorage,
    MemoryStorage,
    Record,
    Table,
    closing_key,
    decode_account,
    decode_closing,
    decode_decision,
    decode_outbox,
    decode_record,
    decode_terminal_totals,
    decode_text,
    find_pending,
    read_outboxes,
)
from node.ledger.windows import decode_revision, decode_windows

_RESOLVING: Final = frozenset({Type.RESOLVE, Type.REVERSAL})

UNSUMMED: Final[dict[Table, Callable[[bytes], object]]] = {
    Table.WINDOWS: decode_windows,
    Table.HISTORY: decode_revision,
    Table.REGISTRY: msgspec.msgpack.decode,
    # Totals opened before log format 4 may hold several merchants' records.
    Table.OWNER: decode_text,
    Table.OUTBOX: decode_outbox,
    Table.DECISION: decode_decision,
    Table.HORIZON: decode_horizon,
    Table.ARCHIVED: decode_count,
}
"""Decoders of the tables that cannot be recomputed from the records."""


def verify(storage: LedgerStorage) -> list[str]:
    """Check the ledger's internal consistency and return the problems found.

    Checked: each record stands under its own key; refunds are within what was captured, and one
    void or reversal at most undid it; every act is in exactly one close or open line, and each
    closed or open total is the sum of its acts; captured - voided - refunded is what is still
    live, a service at a time; closes are numbered without gaps; balances are what records make
    them, never negative; a coupon is held by the one record that redeemed it, and a receipt by the
    one that awarded its points. The brought-forward rows stand in for deleted records.
    """
    books = AuditSums()
    for key, record in _scan_decoded_rows(storage, Table.RECORD, decode_record, books):
        accumulate_record(books, key, record)
    for key, record in _scan_decoded_rows(storage, Table.RECORD, decode_record, books):
        check_record(books, key, record)
    books.report_missing_originals()
    closed = _add_forward_rows(storage, books)
    for table, decode in UNSUMMED.items():
        for _ in _scan_decoded_rows(storage, table, decode, books):
            pass
    for problem in registry.find_problems(storage.get):
        books.add_problem(problem)
    _compare_totals(storage, books, closed)
    _compare_balances(storage, books)
    _compare_claims(storage, books)
    return books.problems


def _scan_decoded_rows[Row](
    storage: LedgerStorage, table: Table, decode: Callable[[bytes], Row], books: AuditSums
) -> Iterator[tuple[str, Row]]:
    """Yield a ledger table's decoded rows, and report undecodable ones as audit problems."""
    return decode_rows(table, storage.scan(table), decode, books)


def decode_rows[Row](
    table: Table,
    rows: Iterable[tuple[str, bytes]],
    decode: Callable[[bytes], Row],
    books: AuditSums,
) -> Iterator[tuple[str, Row]]:
    """Decode a table's rows, and report each undecodable row as an audit problem."""
    for key, row in rows:
        try:
            yield key, decode(row)
        except msgspec.MsgspecError as problem:
            books.add_problem(f"{table} {key}: cannot be read: {problem}")


def _add_forward_rows(storage: LedgerStorage, books: AuditSums) -> Counter[tuple[str, int]]:
    """Add the sums of deleted records, and count the deleted closings by terminal and service."""
    closed: Counter[tuple[str, int]] = Counter()
    for _, row in _scan_decoded_rows(storage, Table.FORWARD, decode_forward, books):
        match row:
            case PeriodForward(total=total):
                retained = books.sums.get(row.period, ServiceTotal(total.service))
                books.sums[row.period] = add_totals(retained, total)
                live = books.live_minor.get(total.service, 0)
                books.live_minor[total.service] = live + net_minor(total)
            case ClosingsForward():
                closed[row.terminal, row.total.service] += row.closings
            case AccountForward(key, account):
                books.balances[key] = books.balances.get(key, 0) + account.balance_minor
                holder = account.used_by
                if holder and books.coupons.setdefault(key, holder) != holder:
                    books.add_problem(
                        f"coupon {key}: redeemed by {holder} and by {books.coupons[key]}"
                    )
    return closed


def _compare_totals(
    storage: LedgerStorage, books: AuditSums, closed: Counter[tuple[str, int]]
) -> None:
    """Compare the stored closings and open totals with the sums of their records.

    `closed` counts the deleted closings.
    """
    net: dict[int, int] = {}
    taken: dict[str, list[ServiceTotal]] = {key: [] for key in books.closes}
    for key, closing in _scan_decoded_rows(storage, Table.CLOSING, decode_closing, books):
        total = closing.total
        place = (closing.terminal, total.service, closing.close_number)
        if key != closing_key(*place):
            books.add_problem(f"closing {key}: stored under the wrong key")
        if closing.key not in taken:
            books.add_problem(f"closing {key}: its close {closing.key} is not an approved one")
        taken.setdefault(closing.key, []).append(total)
        _report_if_totals_differ(books, f"closing {key}", total, books.sums.pop(place, None))
        net[total.service] = net.get(total.service, 0) + net_minor(total)
        closed[closing.terminal, total.service] += 1
    for key, totals in books.closes.items():
        if sorted(taken[key], key=lambda total: total.service) != list(totals):
            books.add_problem(f"{key}: its closings differ from its receipt")
    for terminal, by_service in _scan_decoded_rows(
        storage, Table.TOTAL, decode_terminal_totals, books
    ):
        for service, line in by_service.items():
            place = (terminal, service, line.close_number)
            total = line.total()
            found = books.sums.pop(place, ServiceTotal(service))
            _report_if_totals_differ(books, f"total {terminal} service {service}", total, found)
            net[service] = net.get(service, 0) + net_minor(total)
            if closed.pop((terminal, service), 0) != line.close_number - 1:
                books.add_problem(f"total {terminal} service {service}: closes have gaps")
    for terminal, service in closed:
        books.add_problem(f"total {terminal} service {service}: closed, but has no open line")
    for place in books.sums:
        books.add_problem(f"close {closing_key(*place)}: missing, but records refer to it")
    for service in sorted(net.keys() | books.live_minor.keys()):
        kept, live = net.get(service, 0), books.live_minor.get(service, 0)
        if kept != live:
            books.add_problem(f"service {service}: totals sum to {kept}, records to {live}")


def _report_if_totals_differ(
    books: AuditSums, name: str, stored: ServiceTotal, found: ServiceTotal | None
) -> None:
    """Add an audit problem if a stored total differs from the sum of its transactions."""
    if stored != found:
        books.add_problem(f"{name}: {stored}, its records sum to {found}")


def _compare_balances(storage: LedgerStorage, books: AuditSums) -> None:
    """Compare the stored balances and coupon holders with what their records imply."""
    for key, account in _scan_decoded_rows(storage, Table.BALANCE, decode_account, books):
        balance = books.balances.pop(key, 0)
        if account.balance_minor != balance or balance < 0:
            books.add_problem(
                f"balance {key}: {account.balance_minor}, its records sum to {balance}"
            )
        holder = books.coupons.pop(key, "")
        if account.used_by != holder:
            books.add_problem(
                f"coupon {key}: used by {account.used_by!r}, its records say {holder!r}"
            )
    for key in [*(key for key, left in books.balances.items() if left), *books.coupons]:
        books.add_problem(f"balance {key}: has records, but no row")


def _compare_claims(storage: LedgerStorage, books: AuditSums) -> None:
    """Report mismatches between the table of purchases that earned points and the EARN records."""
    for key, holder in _scan_decoded_rows(storage, Table.CLAIM, decode_text, books):
        recorded = books.claims.pop(key, "")
        if holder != recorded:
            books.add_problem(f"claim {key}: held by {holder!r}, its records say {recorded!r}")
    for key in books.claims:
        books.add_problem(f"claim {key}: has a record, but no row")


def digest(storage: LedgerStorage) -> bytes:
    """Return the SHA-256 of every ledger row in order, so that equal ledgers have equal digests.

    Each table's name, key and value goes in with its length (4 bytes, big-endian) before it.
    """
    state = hashlib.sha256()
    for table in Table:
        for key, row in storage.scan(table):
            for part in (table.encode(), key.encode(), row):
                state.update(len(part).to_bytes(4, "big"))
                state.update(part)
    return state.digest()


def sum_totals(storage: LedgerStorage) -> dict[str, dict[str, int]]:
    """Sum the ledger's closed and open totals by service name, ready for JSON.

    `open_minor` and `closed_minor` are captured - voided - refunded; `balance_minor` is all stored
    value of the service (0 where it keeps none). Amounts in minor units.
    """
    sums = {service.name: dict.fromkeys(_SUMS, 0) for service in Service}
    for _, row in storage.scan(Table.CLOSING):
        add_total(sums, decode_closing(row).total, "closed_minor")
    for _, row in storage.scan(Table.FORWARD):
        if isinstance(deleted := decode_forward(row), ClosingsForward):
            add_total(sums, deleted.total, "closed_minor")
    for _, row in storage.scan(Table.TOTAL):
        for line in decode_terminal_totals(row).values():
            add_total(sums, line.total(), "open_minor")
    for key, row in storage.scan(Table.BALANCE):
        service = Service(int(key.partition(":")[0]))
        if service in STORED_VALUE:
            sums[service.name]["balance_minor"] += decode_account(row).balance_minor
    return sums


def replay_and_compare(
    storage: LedgerStorage,
    entries: Iterable[tuple[int, bytes]],
    base: LedgerStorage | None = None,
) -> list[str]:
    """Rebuild a ledger from log entries, and describe the rows that differ from `storage`.

    `base` is the ledger before the first entry: None for a log that is whole, from index 1.
    Raises `PayloadError` for an entry that cannot be read.
    """
    again = MemoryStorage(base)
    for index, payload in entries:
        apply_payload(again, index, payload)
    return describe_differences(storage, again)


def compare_with_entries(
    storage: LedgerStorage, index: int, entries: Iterable[tuple[int, bytes]]
) -> list[str]:
    """Compare recent ledger records with the log entries that created them; list mismatches.

    Only the records created after `index` are compared.

    Used for a pruned log, which cannot be replayed. `verify` checks the other tables against the
    records. Raises `PayloadError`.
    """
    problems: list[str] = []
    logged: set[str] = set()
    resolved: set[str] = set()
    horizon = read_horizon(storage)
    for at, payload in entries:
        batch = decode_batch(payload).commands if payload else ()
        resolved.update(each.original_key for each in batch if each.type in _RESOLVING)
        commands = [each for each in batch if each.type not in WITHOUT_RECORD]
        rows = storage.get(Table.RECORD, {each.key for each in commands} - logged)
        for command in commands:
            if (key := command.key) in logged:
                continue
            record = decode_record(rows[key]) if key in rows else None
            if command.acquirer and _has_no_record_of_its_own(storage, command, record):
                continue
            if needs_archive(horizon, command, has_original=False) and (
                record is None or (command.original_key and record.receipt.index > at)
            ):
                continue  # it was refused here, or its record has been deleted
            logged.add(key)
            if record is None or (
                record.type  # else it was reversed before it came
                and record.receipt.index > index
                and not _record_matches_command(record, command, at)
            ):
                problems.append(f"{Table.RECORD} {key}: differs from the log")
    for key, row in storage.scan(Table.RECORD):
        record = decode_record(row)
        is_logged = key in logged or (record.acquirer and key in resolved)
        if record.receipt.index > index and record.type and not is_logged:
            problems.append(f"{Table.RECORD} {key}: not in its log entry {record.receipt.index}")
    return problems[:PROBLEMS_MAX]


def _has_no_record_of_its_own(
    storage: LedgerStorage, command: Command, record: Record | None
) -> bool:
    """Whether an acquirer's payment is pending, or a local command took its key while it was."""
    if record is not None:
        return not record.acquirer or bool(record.original_key)
    outbox = read_outboxes(storage, (command.terminal,)).get(command.terminal, [])
    return find_pending(outbox, command.key) is not None


def _record_matches_command(record: Record, command: Command, index: int) -> bool:
    """Whether a ledger record has the index and fields of the logged command that created it."""
    begun = record.type in BEGINS and record.receipt.outcome == Outcome.APPROVED
    if command.acquirer:  # its record has the index of the later entry that resolved it
        index = max(index, record.receipt.index)
    return (
        record.receipt.index == index
        and is_same_request(record.receipt.fingerprint, command.fingerprint)
        and (record.merchant, record.service, record.type, record.brand)
        == (command.merchant, command.service, command.type, command.brand)
        and (record.card_token, record.original_key) == (command.card_token, command.original_key)
        and (not begun or record.amount_minor == command.amount_minor)
    )


def describe_differences(stored: LedgerStorage, derived: LedgerStorage) -> list[str]:
    """Describe up to `PROBLEMS_MAX` rows that differ between two ledgers."""
    problems: list[str] = []
    for table in Table:
        ours, theirs = dict(stored.scan(table)), derived.scan(table)
        for key, row in theirs:
            if ours.pop(key, None) != row:
                problems.append(f"{table} {key}: differs from the log")
        problems.extend(f"{table} {key}: not in the log" for key in ours)
    return problems[:PROBLEMS_MAX]


_SUMS: Final = (
    "count",
    "captured_minor",
    "voided_minor",
    "refunded_minor",
    "closed_minor",
    "open_minor",
    "balance_minor",
)


def add_total(sums: dict[str, dict[str, int]], total: ServiceTotal, net: str) -> None:
    """Add one payment service's count and amounts to the audit report's running sums.

    The net amount goes in the column named `net`.
    """
    row = sums[Service(total.service).name]
    for name in ("count", "captured_minor", "voided_minor", "refunded_minor"):
        row[name] += getattr(total, name)
    row[net] += total.captured_minor - total.voided_minor - total.refunded_minor
