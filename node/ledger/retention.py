"""The ARCHIVE command, which raises the horizon and deletes archived rows (A1 to A7).

The archiver names each row with the digest of the version that it stored, so a row that has changed
since is not deleted. The rules here decide what stays, whatever the archiver asks for.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from node.ledger import forward, tables
from node.ledger.commands import (
    POLICY_FORMAT,
    Command,
    Outcome,
    Receipt,
    ServiceTotal,
    State,
    Type,
    fingerprint,
)
from node.ledger.forward import AccountForward, ClosingsForward, Forward, Period, PeriodForward
from node.ledger.horizon import HORIZON_KEY, Calendar, Horizon, date_after, read_horizon
from node.ledger.retention_policy import (
    DAYS_MAX,
    ArchiveOrigin,
    Count,
    Digest,
    ObjectKey,
    PassReport,
    Policy,
    date_of_object,
    decode_objects,
    object_key,
)
from node.ledger.services import APPROVED, AUTHORISATION_LIFE_MS, KEEPS_ACCOUNT, NAMES_ORIGINAL
from node.ledger.sums import AuditSums, accumulate_record, check_record, period_of
from node.ledger.tables import (
    DELETED,
    Account,
    Closing,
    LedgerStorage,
    Record,
    Table,
    business_date_of,
    closing_key,
)

Key = Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")]  # PostgreSQL cannot look up a NUL


class Group(msgspec.Struct, frozen=True, array_like=True):
    """Rows that are deleted together or not at all, as a digest by key.

    It is a payment with its approved follow-ups, a close with its closings, or any other record.
    """

    records: dict[Key, str]
    closings: dict[Key, str] = {}


class _Format8Order(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """What the archiver asks of the ledger, with the fields that log format 8 has.

    With `days`, the ledger notes the current date, and raises its horizon towards `horizon` as far
    as keeping that many dates allows. It then deletes those `groups` that may go.
    """

    days: Annotated[int, msgspec.Meta(ge=0, le=DAYS_MAX)] = 0
    horizon: int = 0
    calendar: Calendar = Calendar()
    groups: tuple[Group, ...] = ()


class Order(_Format8Order, frozen=True):
    """An order under a `policy`, which the ledger stores if it allows it or if `is_confirmed` (A6).

    `objects` has the digest of the archive object that holds the rows of `groups`, by date (A7).
    `adopted` lists objects from before the policy, and `archive` ends that list for good.
    """

    policy: Policy | None = None
    is_confirmed: bool = False
    objects: dict[int, Digest] = {}
    adopted: dict[ObjectKey, Count] = {}
    archive: ArchiveOrigin | None = None
    report: PassReport | None = None


class _OrderRefused(Exception):
    """An order changes nothing. The message says why."""


decode_order = msgspec.json.Decoder(Order).decode

RECENT: Final = "changed since the horizon"
CHANGED: Final = "not archived in this version"
OPEN: Final = "not closed before the horizon"
UNRESOLVED: Final = "an unexpired authorisation or an unresolved card write"
IN_OUTBOX: Final = "awaited by an acquirer"
LINKED: Final = "linked to a record that stays"


def row_digest(row: bytes) -> str:
    """Identify one version of a row."""
    return hashlib.sha256(row).hexdigest()[:16]


def order_command(order: Order) -> Command:
    """Build the command that carries an order. It leaves no record, and can be repeated."""
    memo = msgspec.json.encode(order).decode()
    content = fingerprint(memo)
    key = f"archive/{content.hex()}"
    return Command(
        key=key,
        fingerprint=content,
        merchant="",
        terminal="",
        service=0,
        brand="",
        type=int(Type.ARCHIVE),
        amount_minor=0,
        currency="",
        business_date=0,
        stan=0,
        memo=memo,
    )


def deleted_records(receipt: Receipt) -> int:
    """Return how many records an order has deleted. A receipt has no field of its own for that."""
    return receipt.balance_minor or 0


def apply_order(
    storage: LedgerStorage, command: Command, index: int, stamp_ms: int, log_format: int
) -> Receipt:
    """Apply an ARCHIVE command. If it is refused, the receipt has a reason and no response code."""
    before = read_horizon(storage)
    receipt = Receipt(
        key=command.key,
        fingerprint=b"",
        outcome=int(Outcome.INTERNAL),
        response_code="",
        rrn="",
        approval_code="",
        state=0,
        balance_minor=0,
        settled_at_ms=stamp_ms,
        index=index,
        reason="",
    )
    try:
        order = _read_order(command.memo, log_format)
        horizon = _apply_policy(before, order, stamp_ms)
        if order.days:
            horizon = horizon.advance(order.days, order.horizon, order.calendar, stamp_ms)
        row = horizon.encode()  # its start may not fit into 64 bits
    except _OrderRefused as refusal:
        return replace(receipt, reason=str(refusal))
    except ValueError, OverflowError:
        return replace(receipt, reason="the order has a date that does not exist")
    if order.days or horizon != before:
        storage.put(Table.HORIZON, [(HORIZON_KEY, row)])
    if order.policy and before.archive is None:
        _put_objects(storage, order.adopted)
    groups = Removal(storage, order.groups, horizon, stamp_ms).run()
    keys = [key for group in groups for key in group.records]
    if order.policy and keys:
        dates = map(business_date_of, keys)
        counts = Counter(object_key(date, order.objects[date]) for date in dates)
        counts.update(decode_objects(storage.get(Table.ARCHIVED, list(counts)).items()))
        _put_objects(storage, counts)
    return replace(receipt, response_code=APPROVED, balance_minor=len(keys))


def read_order_rows(storage: LedgerStorage, command: Command) -> None:
    """Read the rows that an ARCHIVE command names, so that PostgreSQL knows what to fetch."""
    with suppress(msgspec.MsgspecError):
        order = decode_order(command.memo)
        storage.get(Table.ARCHIVED, [object_key(*each) for each in order.objects.items()])
        Removal(storage, order.groups, Horizon(), 0)


def _read_order(memo: str, log_format: int) -> Order:
    """Decode an order as every release does that knows `log_format`. Raises `_OrderRefused`."""
    try:
        if log_format < POLICY_FORMAT:
            msgspec.json.decode(memo, type=_Format8Order)
        return decode_order(memo)
    except msgspec.MsgspecError as problem:
        raise _OrderRefused(f"log format {log_format} has no such order: {problem}") from problem


def _apply_policy(horizon: Horizon, order: Order, stamp_ms: int) -> Horizon:
    """Check an order against the stored policy, and return the row with its changes (A6, A7).

    Until a policy is stored, the archiver of an earlier release may continue. An empty order only
    asks for the time. Raises `_OrderRefused`.
    """
    stored = horizon.policy
    if order.policy is None:
        if stored and order != Order():
            raise _OrderRefused(f"the ledger keeps {stored}: upgrade the backup service")
        return horizon
    if stored and not stored.allows(order.policy) and not order.is_confirmed:
        raise _OrderRefused(f"the ledger keeps {stored}, and not {order.policy}")
    if order.days not in (0, order.policy.days):
        raise _OrderRefused("the order's days differ from its policy")
    horizon = replace(horizon, policy=order.policy, report=order.report or horizon.report)
    if horizon.archive is None:
        deleted_before = max(
            horizon.deleted_before,
            date_after(map(date_of_object, order.adopted)),
            order.archive.incomplete_before if order.archive else 0,
        )
        horizon = replace(horizon, archive=order.archive, deleted_before=deleted_before)
    dates = {business_date_of(key) for group in order.groups for key in group.records}
    if dates and (horizon.archive is None or not dates <= order.objects.keys()):
        raise _OrderRefused("a deletion must name the archive objects that hold its records")
    if order.is_confirmed:
        return horizon.repair(order.policy.days, order.calendar, stamp_ms)
    return horizon


def _put_objects(storage: LedgerStorage, counts: Mapping[str, int]) -> None:
    """Write rows of table ARCHIVED."""
    if rows := [(key, msgspec.msgpack.encode(count)) for key, count in sorted(counts.items())]:
        storage.put(Table.ARCHIVED, rows)


class Removal:
    """Deletes those groups that may go, and brings their sums forward.

    `rows` and `closing_rows` hold what was read. `kept` counts the records that stay, by reason.
    """

    def __init__(
        self, storage: LedgerStorage, groups: Sequence[Group], horizon: Horizon, stamp_ms: int
    ) -> None:
        self._storage = storage
        self._groups = groups
        self._horizon = horizon
        self._stamp_ms = stamp_ms
        self.kept: Counter[str] = Counter()
        self.rows = storage.get(Table.RECORD, {key for each in groups for key in each.records})
        self._records = {key: tables.decode_record(row) for key, row in self.rows.items()}
        originals = {each.original_key for each in self._records.values() if is_follow_up(each)}
        self._present = {*self.rows, *storage.get(Table.RECORD, originals - self.rows.keys())}
        periods = {period_of(each) for each in self._records.values() if each.close_number}
        wanted = {closing_key(*each) for each in periods}.union(*(g.closings for g in groups))
        self.closing_rows = storage.get(Table.CLOSING, wanted)
        self._closings = {key: tables.decode_closing(row) for key, row in self.closing_rows.items()}
        terminals = {tables.terminal_of(key) for key in (*self.rows, *originals)}
        self._awaited = {
            key
            for outbox in tables.read_outboxes(storage, terminals).values()
            for item in outbox
            for key in (item.payment_key, item.command.key)
        }
        self._forward = self._read_forward_rows(periods)
        self._changes: dict[Table, dict[str, bytes]] = {table: {} for table in Table}
        self._claims = tables.read_texts(
            storage, Table.CLAIM, [key for key in map(_claim_of, self._records.values()) if key]
        )

    def _read_forward_rows(self, periods: Collection[Period]) -> dict[str, Forward]:
        """Read the rows of table FORWARD that deleting these records and closings can change."""
        keys = set()
        # The records' periods are known without their closings, which saves PostgreSQL a retry.
        for period in {*periods, *map(_period_closed_by, self._closings.values())}:
            keys.add(forward.period_key(period))
            keys.add(forward.closings_key(*period[:2]))
        for record in self._records.values():
            if record.service in KEEPS_ACCOUNT:
                account = tables.account_key(record.service, record.card_token)
                keys.add(forward.account_forward_key(account))
        found = self._storage.get(Table.FORWARD, keys)
        return {key: forward.decode_forward(row) for key, row in found.items()}

    def run(self) -> list[Group]:
        """Delete the groups that may go, in order, and return them."""
        removed = []
        for group in self._groups:
            if not self._is_archived(group):
                self.kept[CHANGED] += len(group.records)
                continue
            records = [self._records[key] for key in group.records]
            sums = _sum_up(records)
            if reason := self._reason_to_keep(group, records, sums):
                self.kept[reason] += len(records)
            else:
                self._remove(group, records, sums)
                removed.append(group)
        if keys := self._changes[Table.RECORD].keys():
            originals = filter(None, (self._records[key].original_key for key in keys))
            after = date_after(map(business_date_of, (*keys, *originals)))
            self._changes[Table.HORIZON][HORIZON_KEY] = replace(
                self._horizon,
                removed=self._horizon.removed + len(keys),
                deleted_before=max(self._horizon.deleted_before, after),
            ).encode()
        for table, rows in self._changes.items():
            if rows:
                self._storage.put(table, sorted(rows.items()))
        return removed

    def _reason_to_keep(self, group: Group, records: Sequence[Record], sums: AuditSums) -> str:
        """Return why an archived group must stay, or "" if it may be deleted (A4)."""
        for record in records:
            if reason := self._reason_to_keep_record(record, group.records):
                return reason
        if sums.problems or not _has_every_cause(records):
            return LINKED
        return "" if self._has_finished_closings(sums, group.closings) else LINKED

    def _is_archived(self, group: Group) -> bool:
        """Whether all of a group's rows exist in the version that the archiver has stored (A3)."""
        return (
            self._present.issuperset(group.records)
            and self._closings.keys() >= group.closings.keys()
            and _match(group.records, self.rows)
            and _match(group.closings, self.closing_rows)
        )

    def _reason_to_keep_record(self, record: Record, group: Collection[str]) -> str:
        """Return why one record must stay even if the rest of its `group` goes, or else ""."""
        receipt, original, horizon = record.receipt, record.original_key, self._horizon
        if not horizon.covers(receipt.key) or receipt.settled_at_ms >= horizon.start_ms:
            return RECENT
        if original and not horizon.covers(original):
            return LINKED
        if is_follow_up(record) and original in self._present and original not in group:
            return LINKED
        if receipt.key in self._awaited:
            return IN_OUTBOX
        is_unexpired = self._stamp_ms - receipt.settled_at_ms < AUTHORISATION_LIFE_MS
        if record.state == State.UNKNOWN or (record.state == State.AUTHORISED and is_unexpired):
            return UNRESOLVED
        if record.close_number:
            closing = self._closings.get(closing_key(*period_of(record)))
            if closing is None or closing.settled_at_ms >= horizon.start_ms:
                return OPEN
        return ""

    def _has_finished_closings(self, sums: AuditSums, keys: Collection[str]) -> bool:
        """Whether `keys` are the closings of the closes in `sums`, with no payment left."""
        closings = [self._closings[key] for key in keys]
        due = [(key, total) for key, totals in sums.closes.items() for total in totals]
        return Counter(due) == Counter((each.key, each.total) for each in closings) and all(
            self._deleted_in(_period_closed_by(each)) == each.total for each in closings
        )

    def _deleted_in(self, period: Period) -> ServiceTotal:
        """Return the sum of a period's deleted records."""
        row = self._forward.get(forward.period_key(period))
        return row.total if isinstance(row, PeriodForward) else ServiceTotal(period[1])

    def _remove(self, group: Group, records: Sequence[Record], sums: AuditSums) -> None:
        """Delete a group's rows, and add what they contributed to the brought-forward rows."""
        for period, total in sums.sums.items():
            total = forward.add_totals(self._deleted_in(period), total)
            self._put(forward.period_key(period), PeriodForward(period[0], period[2], total))
        for account in sums.balances.keys() | sums.coupons.keys():
            self._add_to_account(account, sums.balances.get(account, 0), sums.coupons.get(account))
        for key in group.closings:
            self._remove_closing(key)
        for record in records:
            key, claim = record.receipt.key, _claim_of(record)
            self._present.remove(key)
            self._changes[Table.RECORD][key] = DELETED
            if self._claims.get(claim) in (key, ""):  # its receipt is too old to earn points again
                self._changes[Table.CLAIM][claim] = DELETED

    def _add_to_account(self, account: str, amount_minor: int, used_by: str | None) -> None:
        """Bring forward a change of an account's balance, or the use of a coupon."""
        key = forward.account_forward_key(account)
        row = self._forward.get(key)
        before = row.account if isinstance(row, AccountForward) else Account()
        after = Account(before.balance_minor + amount_minor, used_by or before.used_by)
        if after != before:
            self._put(key, AccountForward(account, after))

    def _remove_closing(self, key: str) -> None:
        """Delete a closing, and move its period's sum to the row of its terminal and service."""
        closing = self._closings.pop(key)
        self._changes[Table.CLOSING][key] = DELETED
        self._changes[Table.FORWARD][forward.period_key(_period_closed_by(closing))] = DELETED
        name = forward.closings_key(closing.terminal, closing.total.service)
        count, total = 1, closing.total
        if isinstance(before := self._forward.get(name), ClosingsForward):
            count, total = before.closings + 1, forward.add_totals(before.total, total)
        self._put(name, ClosingsForward(closing.terminal, count, total))

    def _put(self, key: str, row: Forward) -> None:
        """Write a brought-forward row."""
        self._forward[key] = row
        self._changes[Table.FORWARD][key] = tables.encode(row)


def _match(digests: Mapping[str, str], rows: Mapping[str, bytes]) -> bool:
    """Whether the row of each key has the given digest."""
    return all(row_digest(rows[key]) == digest for key, digest in digests.items())


def _sum_up(records: Sequence[Record]) -> AuditSums:
    """Audit some records as if they were the whole ledger, and return their sums.

    There are problems unless each payment comes with all the follow-ups that moved its money.
    """
    sums = AuditSums()
    for record in records:
        accumulate_record(sums, record.receipt.key, record)
    for record in records:
        check_record(sums, record.receipt.key, record)
    sums.report_missing_originals()
    return sums


def _has_every_cause(records: Sequence[Record]) -> bool:
    """Whether each tombstone comes with its reversal, and each written card with its advice.

    The sums cannot show that either is missing.
    """
    causes = {
        (each.original_key, each.card_write)
        for each in records
        if each.card_write or (each.type == Type.REVERSAL and each.amount_minor)
    }
    return all(
        (each.receipt.key, each.card_write) in causes
        for each in records
        if not each.type or (each.card_write and each.state == State.CAPTURED)
    )


def is_follow_up(record: Record) -> bool:
    """Whether a record acts on another one. An EARN only names its receipt."""
    return record.type in NAMES_ORIGINAL and bool(record.original_key)


def _claim_of(record: Record) -> str:
    """Return the key in table CLAIM of an EARN against a receipt, or "" for any other record."""
    if record.type != Type.EARN or not record.original_key:
        return ""
    return tables.claim_key(record.merchant, record.original_key)


def _period_closed_by(closing: Closing) -> Period:
    """Return the terminal, service and close number of a closing."""
    return closing.terminal, closing.total.service, closing.close_number
