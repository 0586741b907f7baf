"""The checks of `audit.verify`, applied only to what changed since the previous audit.

Every change to the ledger inserts a record, and that record names the rows it affects. The audit
adds new records to running sums of its own, then compares the affected rows with those sums.

A deletion inserts no record. The audit after one must start from nothing and read every row.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

import msgspec

from node.ledger import audit, forward, registry, tables
from node.ledger.commands import Outcome, Service, ServiceTotal, State, Type
from node.ledger.services import BEGINS, STORED_VALUE
from node.ledger.sums import (
    ADDS,
    AuditSums,
    FollowUpSums,
    accumulate_record,
    check_record,
    net_minor,
)
from node.ledger.tables import LedgerStorage, Record, Table, account_key, claim_key, closing_key
from node.ledger.windows import decode_windows

Rows = Iterable[tuple[str, bytes]]


class SumStorage(Protocol):
    """Keeps running sums between audits, by kind and key."""

    def get(self, kind: str, keys: Collection[str]) -> dict[str, bytes]:
        """Return the stored audit sums of one kind that exist among `keys`."""
        ...

    def put(self, kind: str, values: Mapping[str, bytes]) -> None:
        """Insert or replace audit sums of one kind."""
        ...

    def changed(self, kind: str) -> Iterator[list[str]]:
        """Yield the keys of the sums stored during this audit, in batches.

        They may be put again meanwhile.
        """
        ...


class ServiceSums(msgspec.Struct):
    """Per-service running sums over all audited records.

    `totals` is as in `audit.sum_totals`. `live_minor` is the amount captured and neither undone nor
    refunded.
    """

    totals: dict[str, dict[str, int]] = msgspec.field(
        default_factory=lambda: audit.sum_totals(tables.MemoryStorage())
    )
    live_minor: dict[int, int] = {}


class _Original(msgspec.Struct, array_like=True):
    """A transaction that later records refer to. `live_minor` is None until it was checked."""

    acts: FollowUpSums = msgspec.field(default_factory=FollowUpSums)
    live_minor: int | None = None


class _Sums[T]:
    """Typed access to one kind of running sum in the audit checkpoint."""

    def __init__(self, storage: SumStorage, kind: str, shape: type[T]) -> None:
        self._storage, self._kind, self._shape = storage, kind, shape
        self._decode_rows = msgspec.json.Decoder(shape).decode

    @contextmanager
    def edit(self, keys: Collection[str]) -> Iterator[dict[str, T]]:
        """Yield the running sums of `keys` for editing, and save them when the block ends.

        Saving marks them as changed.
        """
        values = self._load(keys)
        yield values
        self._storage.put(self._kind, {k: msgspec.json.encode(v) for k, v in values.items()})

    def changed(self) -> Iterator[dict[str, T]]:
        """Yield the sums that this audit has changed, in batches."""
        return map(self._load, self._storage.changed(self._kind))

    def _load(self, keys: Collection[str]) -> dict[str, T]:
        """Read and decode the sums of `keys`. A missing sum gets its empty value."""
        found = self._storage.get(self._kind, keys)
        return {
            key: self._decode_rows(found[key]) if key in found else self._shape() for key in keys
        }


class IncrementalAudit:
    """Checks the ledger rows that changed since the previous audit.

    Call `add` with the inserted rows, in any order, then `check`.

    Updates `storage` and `sums`. Discard those updates if there are problems, so that the next
    audit reports them again. Memory use is bounded by the size of one batch and the registry.
    """

    def __init__(self, ledger: LedgerStorage, storage: SumStorage, sums: ServiceSums) -> None:
        self._ledger = ledger
        self._sums = sums
        self._report = AuditSums()
        self._has_control = False
        self._originals = _Sums(storage, "original", _Original)
        # A period is one service of one terminal between two closes: count and three amounts.
        self._periods = _Sums(storage, "period", list[int])
        self._closes = _Sums(storage, "close", list[ServiceTotal])
        self._balances = _Sums(storage, "balance", int)
        # The keys of the records that ever took each coupon or receipt.
        self._holders = {
            Table.BALANCE: _Sums(storage, "coupon", set[str]),
            Table.CLAIM: _Sums(storage, "claim", set[str]),
        }

    def add(self, inserted: Mapping[Table, Rows]) -> int:
        """Add new ledger rows to the running sums, and return their records' highest log index."""

        def decode_inserted_rows[T](table: Table, decode: Callable[[bytes], T]) -> dict[str, T]:
            """Decode the rows that were added to a ledger table since the last audit."""
            return self._decode_rows(table, inserted.get(table, ()), decode)

        records = decode_inserted_rows(Table.RECORD, tables.decode_record)
        self._add_records(records)
        self._add_closings(decode_inserted_rows(Table.CLOSING, tables.decode_closing))
        self._add_forward(decode_inserted_rows(Table.FORWARD, forward.decode_forward).values())
        for table, decode in audit.UNSUMMED.items():
            decode_inserted_rows(table, decode)
        self._has_control |= any(record.type == Type.ORDER for record in records.values())
        # Marked as changed, so that a row which no record accounts for is checked too.
        periods = [
            closing_key(terminal, service, line.close_number)
            for terminal, lines in decode_inserted_rows(
                Table.TOTAL, tables.decode_terminal_totals
            ).items()
            for service, line in lines.items()
        ]
        accounts = decode_inserted_rows(Table.BALANCE, tables.decode_account)
        with (
            self._periods.edit(periods),
            self._balances.edit(accounts),
            self._holders[Table.BALANCE].edit([k for k, v in accounts.items() if v.used_by]),
            self._holders[Table.CLAIM].edit(decode_inserted_rows(Table.CLAIM, tables.decode_text)),
        ):
            return max((record.receipt.index for record in records.values()), default=0)

    def originals_to_recheck(self) -> Iterator[Collection[str]]:
        """Yield, in batches, the keys of payments to recheck, such as those with a new refund."""
        return self._originals.changed()

    def check(self) -> list[str]:
        """Compare every affected ledger row with the running sums, and return the problems."""
        for keys in self.originals_to_recheck():
            self._check_originals(keys)  # first, because it updates balances and holders
        for periods in self._periods.changed():
            self._check_periods(periods)
        for closes in self._closes.changed():
            self._check_closes(closes)
        for balances in self._balances.changed():
            self._check_balances(balances)
        for table, holders in self._holders.items():
            for batch in holders.changed():
                self._check_holders(table, batch)
        self._read_decoded_rows(Table.WINDOWS, [tables.WINDOWS_KEY], decode_windows)
        if self._has_control:
            for problem in registry.find_problems(self._ledger.get):
                self._report.add_problem(problem)
        for service, live in self._sums.live_minor.items():
            totals = self._sums.totals[Service(service).name]
            if (net := totals["open_minor"] + totals["closed_minor"]) != live:
                self._report.add_problem(
                    f"service {service}: totals sum to {net}, records to {live}"
                )
        return self._report.problems

    def _add_records(self, records: Mapping[str, Record]) -> None:
        """Add new transactions to the audit's sums, and flag affected payments for a recheck."""
        books, alone = AuditSums(problems=self._report.problems), AuditSums()
        originals: set[str] = set()
        for key, record in records.items():
            accumulate_record(books, key, record)
            check_record(alone, key, record)
            if alone.problems:  # other records may explain its state: `check` decides
                alone.problems.clear()
                originals.add(key)
            if record.original_key:
                originals.add(record.original_key)
        self._add_net_amounts(
            [
                (each, _initial_minor(each))
                for each in records.values()
                if _is_approved_original(each)
            ]
        )
        with self._originals.edit(originals) as stored:
            for key, new in books.acts.items():
                acts = stored[key].acts
                acts.captured_minor += new.captured_minor
                acts.refunded_minor += new.refunded_minor
                acts.undone += new.undone
                acts.reversed |= new.reversed
        with self._closes.edit(books.closes):
            self._add_to_periods(books.sums)

    def _add_to_periods(self, totals: Mapping[forward.Period, ServiceTotal]) -> None:
        """Add the sums of some records to their periods, and to the open totals."""
        added = {closing_key(*period): total for period, total in totals.items()}
        with self._periods.edit(added) as periods:
            for key, total in added.items():
                before, amounts = periods[key] or [0] * 4, msgspec.structs.astuple(total)[1:]
                periods[key] = [old + new for old, new in zip(before, amounts, strict=True)]
                audit.add_total(self._sums.totals, total, "open_minor")

    def _add_forward(self, rows: Iterable[forward.Forward]) -> None:
        """Add what deleted records had contributed to the audit's sums."""
        live = self._sums.live_minor
        periods: dict[forward.Period, ServiceTotal] = {}
        accounts: dict[str, tables.Account] = {}
        for row in rows:
            if isinstance(row, forward.AccountForward):
                accounts[row.key] = row.account
                continue
            live[row.total.service] = live.get(row.total.service, 0) + net_minor(row.total)
            if isinstance(row, forward.PeriodForward):
                periods[row.period] = row.total
            else:
                audit.add_total(self._sums.totals, row.total, "closed_minor")
        self._add_to_periods(periods)
        with self._balances.edit(accounts) as balances:
            for key, account in accounts.items():
                balances[key] += account.balance_minor
                service = Service(int(key.partition(":")[0]))
                self._sums.totals[service.name]["balance_minor"] += account.balance_minor
        with self._holders[Table.BALANCE].edit([k for k, v in accounts.items() if v.used_by]):
            pass

    def _add_closings(self, closings: Mapping[str, tables.Closing]) -> None:
        """Add new daily closes to the audit's sums, moving their amounts from open to closed."""
        periods: list[str] = []
        with self._closes.edit({each.key for each in closings.values()}) as closes:
            for key, closing in closings.items():
                total, number = closing.total, closing.close_number
                closed = closing_key(closing.terminal, total.service, number)
                if key != closed:
                    self._report.add_problem(f"closing {key}: contains {closed}")
                periods += closed, closing_key(closing.terminal, total.service, number + 1)
                closes[closing.key].append(total)
                totals = self._sums.totals[Service(total.service).name]
                totals["open_minor"] -= net_minor(total)
                totals["closed_minor"] += net_minor(total)
        with self._periods.edit(periods):
            pass

    def _add_net_amounts(self, changes: Iterable[tuple[Record, int]]) -> None:
        """Add each payment's change in amount to the audit's expected totals and balances.

        Also note which transactions used a coupon or earned a purchase's points.
        """
        live = self._sums.live_minor
        moved: Counter[str] = Counter()
        taken: dict[Table, dict[str, set[str]]] = {t: defaultdict(set) for t in self._holders}
        for record, amount in changes:
            service, key = record.service, record.receipt.key
            live[service] = live.get(service, 0) + amount
            if service in STORED_VALUE:
                signed = amount if record.type in ADDS else -amount
                moved[account_key(service, record.card_token)] += signed
                self._sums.totals[Service(service).name]["balance_minor"] += signed
                if record.type == Type.EARN and record.original_key:
                    taken[Table.CLAIM][claim_key(record.merchant, record.original_key)].add(key)
            elif service == Service.COUPON:
                taken[Table.BALANCE][account_key(service, record.card_token)].add(key)
        with self._balances.edit(moved) as balances:
            for key, amount in moved.items():
                balances[key] += amount
        for table, takers in taken.items():
            with self._holders[table].edit(takers) as holders:
                for key, keys in takers.items():
                    holders[key] |= keys

    def _check_originals(self, keys: Collection[str]) -> None:
        """Check each payment's stored state against its captures, refunds and cancellations."""
        records = self._read_decoded_rows(Table.RECORD, keys, tables.decode_record)
        changes = []
        with self._originals.edit(keys) as originals:
            for key, original in originals.items():
                record, acts = records.get(key), original.acts
                if record is None:
                    if acts.captured_minor or acts.refunded_minor or acts.undone:
                        self._report.add_problem(f"{key}: acted on, but not in the ledger")
                    continue
                books = AuditSums(acts={key: acts}, problems=self._report.problems)
                check_record(books, key, record)
                if _is_approved_original(record):
                    before, live = original.live_minor, books.live_minor[record.service]
                    before = _initial_minor(record) if before is None else before
                    changes.append((record, live - before))
                    original.live_minor = live
        self._add_net_amounts(changes)

    def _check_periods(self, periods: Mapping[str, list[int]]) -> None:
        """Report each terminal total for a settlement period that differs from its payments' sum.

        A period is the time between two daily closes. A missing previous close is reported too.
        """
        parts = {}
        for key in periods:
            terminal, *numbers = key.rsplit(".", 2)
            parts[key] = (terminal, int(numbers[0]), int(numbers[1]))
        previous = {key: closing_key(t, s, n - 1) for key, (t, s, n) in parts.items() if n > 1}
        closings = self._read_decoded_rows(
            Table.CLOSING, {*periods, *previous.values()}, tables.decode_closing
        )
        lines = self._read_decoded_rows(
            Table.TOTAL, {each[0] for each in parts.values()}, tables.decode_terminal_totals
        )
        # Only the full audit counts the closings of a service that has deleted ones.
        with_deleted = self._ledger.get(
            Table.FORWARD, {forward.closings_key(t, s) for t, s, _ in parts.values()}
        )
        for key, (terminal, service, number) in parts.items():
            line, stored = lines.get(terminal, {}).get(service), None
            may_have_gaps = forward.closings_key(terminal, service) in with_deleted
            if key in closings:
                stored = closings[key].total
            elif line is not None and line.close_number == number:
                stored = line.total()
            elif may_have_gaps and line is not None and number < line.close_number:
                stored = ServiceTotal(service)
            if stored != (expected := ServiceTotal(service, *periods[key])):
                self._report.add_problem(f"total {key}: {stored}, its records sum to {expected}")
            if key in previous and previous[key] not in closings and not may_have_gaps:
                self._report.add_problem(f"closing {previous[key]}: missing")

    def _check_closes(self, closes: Mapping[str, list[ServiceTotal]]) -> None:
        """Check that each daily close's receipt matches its closing rows."""
        books = AuditSums()
        for key, record in self._read_decoded_rows(
            Table.RECORD, closes, tables.decode_record
        ).items():
            accumulate_record(books, key, record)
        for key, totals in closes.items():
            if tuple(sorted(totals, key=lambda total: total.service)) != books.closes.get(key):
                self._report.add_problem(f"{key}: its closings differ from its receipt")

    def _check_balances(self, balances: Mapping[str, int]) -> None:
        """Compare each account's stored balance with its running sum."""
        accounts = self._read_decoded_rows(Table.BALANCE, balances, tables.decode_account)
        for key, expected in balances.items():
            stored = accounts.get(key, tables.Account()).balance_minor
            if stored != expected or expected < 0:
                self._report.add_problem(f"balance {key}: {stored}, its records sum to {expected}")

    def _check_holders(self, table: Table, takers: Mapping[str, set[str]]) -> None:
        """Check that each used coupon or rewarded receipt names the transaction that used it."""
        stored = self._read_decoded_rows(
            table, takers, tables.decode_text if table is Table.CLAIM else _decode_coupon_holder
        )
        keys = {key for each in takers.values() for key in each}
        records = self._read_decoded_rows(Table.RECORD, keys, tables.decode_record)
        live = {key for key, record in records.items() if record.state == State.CAPTURED}
        names = [forward.account_forward_key(key) for key in takers if table is Table.BALANCE]
        deleted = {
            row.key: {row.account.used_by}
            for row in self._read_decoded_rows(
                Table.FORWARD, names, forward.decode_forward
            ).values()
            if isinstance(row, forward.AccountForward)
        }
        for key, candidates in takers.items():
            holder = stored.get(key, "")
            expected = sorted(candidates & live | deleted.get(key, set()))
            if [holder] != (expected or [""]):
                self._report.add_problem(
                    f"{table} {key}: held by {holder!r}, its records say {expected}"
                )

    def _read_decoded_rows[T](
        self, table: Table, keys: Collection[str], decode: Callable[[bytes], T]
    ) -> dict[str, T]:
        """Read and decode the rows of a ledger table that exist among `keys`."""
        return self._decode_rows(table, self._ledger.get(table, keys).items(), decode)

    def _decode_rows[T](
        self, table: Table, rows: Rows, decode: Callable[[bytes], T]
    ) -> dict[str, T]:
        """Decode ledger rows into a dict, and report undecodable ones as audit problems."""
        return dict(audit.decode_rows(table, rows, decode, self._report))


def _is_approved_original(record: Record) -> bool:
    """Whether the record is an approved payment, as opposed to a follow-up or a decline."""
    return record.type in BEGINS and record.receipt.outcome == Outcome.APPROVED


def _initial_minor(record: Record) -> int:
    """Return a transaction's net amount before any follow-up: 0 for an authorisation."""
    return 0 if record.type == Type.AUTHORISE else record.amount_minor


def _decode_coupon_holder(row: bytes) -> str:
    """Return the key of the transaction that redeemed a coupon, from its account row."""
    return tables.decode_account(row).used_by
