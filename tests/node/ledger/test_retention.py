"""The horizon, and the deletion of archived records (A1 to A5 in docs/protocol.md)."""

from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from node.ledger import retention, retention_plan
from node.ledger.admission import Refusal, RefusalKind, final_answer
from node.ledger.apply import apply_payload
from node.ledger.audit import compare_with_entries, replay_and_compare, sum_totals, verify
from node.ledger.availability import with_log_format_check, with_offered_check
from node.ledger.commands import CardWrite, Outcome, Service, Type, encode_batch
from node.ledger.horizon import Calendar, add_days, read_horizon
from node.ledger.incremental_audit import IncrementalAudit, ServiceSums
from node.ledger.retention import Group, Order, order_command, row_digest
from node.ledger.tables import (
    DELETED,
    MemoryStorage,
    Table,
    decode_closing,
    decode_record,
)
from tests.node.ledger.harness import DATE, LedgerHarness, approved, declined
from tests.node.ledger.retained_days import DAY_MS, plan_for, retained_days

CREDIT, E_MONEY = Service.CREDIT, Service.E_MONEY


class Ageing(LedgerHarness):
    """A ledger whose commands carry the current date, with a retention of 35 days."""

    def command(self, *args, date=0, **more):
        made, date = super().command(*args, **more), date or self.today
        return replace(made, key=made.key.replace(f".{DATE}.", f".{date}."), business_date=date)

    @property
    def today(self):
        return Calendar().date_at(self.now_ms)

    @property
    def horizon(self):
        return read_horizon(self.storage)

    def keys(self):
        return {key for key, _ in self.storage.scan(Table.RECORD)}

    def order(self, **fields):
        return self.apply(order_command(Order(**fields)))[0].balance_minor

    def close(self):
        return approved(self.do(0, Type.CLOSE))

    def wait(self, days):
        for _ in range(days):
            self.now_ms += DAY_MS
            self.order(days=35, horizon=self.today)

    def archive(self):
        """Delete all that may go, and return why the other old records stay."""
        steps, kept = plan_for(self.storage, self.horizon, self.now_ms)
        for step in steps:
            assert self.order(groups=step.groups) == len(step.records)
        self.assert_consistent()
        return kept

    def group(self, *keys):
        rows = self.storage.get(Table.RECORD, keys)
        return Group({key: row_digest(row) for key, row in rows.items()})

    def answers(self, command):
        """Return what the caller hears from admission, and from apply."""
        return [final_answer(command, each) for each in (self.admit(command), *self.apply(command))]


@pytest.fixture
def ledger():
    return Ageing()


def archived_sale(ledger):
    sale = ledger.command(CREDIT, Type.SALE)
    approved(*ledger.apply(sale))
    ledger.close()
    ledger.wait(36)
    assert not ledger.archive()
    assert not ledger.keys()
    return sale


def test_a_date_stays_for_its_whole_retention(ledger):
    approved(ledger.do(CREDIT, Type.SALE))
    ledger.close()
    ledger.wait(35)
    ledger.archive()
    assert (ledger.horizon.date, len(ledger.keys())) == (DATE, 2)
    ledger.wait(1)
    ledger.archive()
    assert (ledger.horizon.removed, ledger.keys()) == (2, set())
    assert not list(ledger.storage.scan(Table.CLOSING))


@pytest.mark.parametrize(
    ("kind", "in_doubt"),
    [(None, True), (Type.REVERSAL, True), (Type.REFUND, False), (Type.VOID, False)],
)
def test_requests_that_need_an_archived_sale_are_refused_and_leave_nothing(ledger, kind, in_doubt):
    sale = archived_sale(ledger)
    command = sale if kind is None else ledger.command(CREDIT, kind, of=sale.key)
    for answer in ledger.answers(command):
        assert (answer.kind, answer.in_doubt) == (RefusalKind.ARCHIVED, in_doubt)
        assert dict(answer.facts)["key"] == sale.key
    assert not ledger.keys()
    assert compare_with_entries(ledger.storage, 0, ledger.log) == []


def test_reversal_from_before_the_horizon_runs_once_while_its_payment_is_present(ledger):
    sale = approved(ledger.do(CREDIT, Type.SALE))
    follow_up = ledger.command(CREDIT, Type.REVERSAL, of=sale.key)
    ledger.wait(40)
    assert ledger.archive() == {retention.OPEN: 1}
    assert ledger.apply(follow_up, log_format=8)[0].outcome == Outcome.ARCHIVED
    assert ledger.admit(follow_up) is None
    approved(*ledger.apply(follow_up))
    assert compare_with_entries(ledger.storage, 0, ledger.log) == []
    ledger.close()
    ledger.archive()
    assert all(each.replayed for each in ledger.answers(follow_up))

    ledger.wait(36)
    ledger.archive()
    assert all(each.in_doubt for each in ledger.answers(follow_up))
    assert not ledger.keys()


@pytest.mark.parametrize("kind", [Type.REFUND, Type.REVERSAL])
def test_follow_up_of_a_current_sale_cannot_take_a_key_of_an_archived_date(ledger, kind):
    old = archived_sale(ledger)
    sale = approved(ledger.do(CREDIT, Type.SALE))
    follow_up = ledger.command(CREDIT, kind, of=sale.key, date=DATE, stan=old.stan)
    assert {each.kind for each in ledger.answers(follow_up)} == {RefusalKind.ARCHIVED}
    assert ledger.keys() == {sale.key}


def test_a_refused_refund_leaves_its_key_free_for_a_sale(ledger):
    refund = ledger.command(CREDIT, Type.REFUND, of=archived_sale(ledger).key)
    ledger.apply(refund)
    approved(*ledger.apply(replace(ledger.command(CREDIT, Type.SALE), key=refund.key)))
    assert compare_with_entries(ledger.storage, 0, ledger.log) == []


def test_no_later_check_turns_an_archived_retry_into_a_definite_refusal(ledger):
    sale = archived_sale(ledger)
    admit = with_offered_check("b", ["POINT"], lambda commands: list(map(ledger.admit, commands)))
    assert final_answer(sale, *admit([sale])).in_doubt


def test_a_clock_that_jumps_a_year_ahead_gains_one_date(ledger):
    ledger.wait(40)
    before = ledger.horizon.date
    approved(ledger.do(CREDIT, Type.SALE))
    ledger.close()
    ledger.now_ms += 365 * DAY_MS
    for _ in range(50):
        ledger.order(days=35, horizon=ledger.today)
    ledger.archive()
    assert (ledger.horizon.date, len(ledger.keys())) == (add_days(before, 1), 2)


def test_the_horizon_never_falls_and_never_passes_what_was_asked(ledger):
    ledger.order(days=35)
    assert ledger.horizon.date == 0
    ledger.order(days=35, horizon=20260101)
    ledger.order(days=35, horizon=20250101)
    ledger.order(days=1000, horizon=ledger.today)
    assert ledger.horizon.date == 20260101
    ledger.order(days=35, horizon=99991231)
    assert ledger.horizon.date == add_days(DATE, -35)


def test_a_record_that_changed_after_it_was_archived_stays(ledger):
    sale = approved(ledger.do(CREDIT, Type.SALE))
    ledger.close()
    ledger.wait(36)
    planned = ledger.group(sale.key)
    refund = ledger.command(CREDIT, Type.REFUND, 100, of=sale.key)
    removed, refunded = ledger.apply(order_command(Order(groups=(planned,))), refund)
    assert (removed.balance_minor, refunded.outcome) == (0, Outcome.APPROVED)
    assert ledger.order(groups=(ledger.group(sale.key),)) == 0
    ledger.close()
    assert ledger.archive() == {retention.LINKED: 2}
    ledger.wait(36)
    assert not ledger.archive()
    assert not ledger.keys()


def test_unfinished_business_stays_at_any_age(ledger):
    approved(ledger.do(E_MONEY, Type.TOP_UP, 5000))
    unknown, written = (approved(ledger.do(E_MONEY, Type.SALE)).key for _ in range(2))
    for key in (unknown, written):
        approved(ledger.do(E_MONEY, Type.ADVICE, of=key, write=CardWrite.UNKNOWN))
    ledger.close()
    approved(ledger.do(CREDIT, Type.SALE, terminal="NEVER-CLOSED"))
    ledger.wait(36)
    approved(ledger.do(E_MONEY, Type.ADVICE, of=written, write=CardWrite.WRITTEN))
    late_clock = ledger.command(CREDIT, Type.SALE, date=ledger.horizon.date, terminal="LATE")
    approved(*ledger.apply(late_clock))
    ledger.wait(1)
    assert ledger.archive() == {
        retention.UNRESOLVED: 2,
        retention.OPEN: 1,
        retention.RECENT: 1,
        retention.LINKED: 3,  # the written sale, its first advice, and the close
    }
    assert ledger.horizon.removed == 1
    assert ledger.balance(E_MONEY) == 3000


def test_a_payment_stays_while_its_acquirer_awaits_a_message(ledger):
    pending = replace(ledger.command(CREDIT, Type.SALE), acquirer="cards")
    ledger.apply(pending)
    approved(ledger.do(CREDIT, Type.REVERSAL, of=pending.key))
    ledger.wait(36)
    assert ledger.archive() == {retention.IN_OUTBOX: 2}


def test_an_archived_coupon_stays_used_and_an_archived_receipt_earns_nothing(ledger):
    approved(ledger.do(Service.COUPON, Type.REDEEM))
    receipt = approved(ledger.do(CREDIT, Type.SALE)).key
    approved(ledger.do(Service.POINT, Type.EARN, of=receipt))
    ledger.close()
    ledger.now_ms += 2 * DAY_MS
    ledger.order(days=1, horizon=ledger.today)
    ledger.archive()
    assert not ledger.keys()
    assert not list(ledger.storage.scan(Table.CLAIM))
    declined(ledger.do(Service.COUPON, Type.REDEEM), "57")
    declined(ledger.do(Service.POINT, Type.EARN, of=receipt), "57")
    assert ledger.balance(Service.POINT) == 1000


def test_a_payment_with_too_many_refunds_for_one_request_stays(ledger, monkeypatch):
    monkeypatch.setattr(retention_plan, "GROUP_BYTES_MAX", 120)
    sale = approved(ledger.do(CREDIT, Type.SALE)).key
    for _ in range(2):
        approved(ledger.do(CREDIT, Type.REFUND, 1, of=sale))
    ledger.close()
    ledger.wait(36)
    assert ledger.archive()[retention_plan.TOO_LARGE] == 3


@pytest.mark.parametrize(
    "memo",
    [
        "",
        "[]",
        '{"days": -1}',
        '{"days": 35, "horizon": 20260231}',
        '{"days": 35, "calendar": [1, 0, 1]}',
        '{"days": 35, "calendar": [19700101, 0, 1]}',
        '{"days": 35, "horizon": 19690101, "calendar": [19700101, 0, 1000000000000000000]}',
        '{"groups": [[{"\\u0000": ""}]]}',
        '{"policy": [0, "/archive"]}',
        '{"policy": [35, ""]}',
        '{"policy": [36, "/archive"], "days": 35}',
        '{"policy": [35, "/archive"], "adopted": {"\\u0000": 1}}',
        '{"policy": [35, "/archive"], "objects": {"1": "\\u0000"}}',
        '{"policy": [35, "/archive"], "report": [false, 99999999999999999999]}',
    ],
)
def test_an_invalid_order_changes_nothing(ledger, memo):
    (receipt,) = ledger.apply(replace(order_command(Order()), memo=memo))
    assert (receipt.outcome, receipt.response_code) == (Outcome.INTERNAL, "")
    assert not any(list(ledger.storage.scan(table)) for table in Table)


def test_an_order_needs_its_log_format():
    admit = with_log_format_check(lambda: 7, lambda commands: [None])
    (answer,) = admit([order_command(Order(35))])
    assert isinstance(answer, Refusal)
    assert "kessai upgrade finish" in answer.message


@pytest.mark.parametrize("field", ['"policy": null', '"policy": [35, "/archive"]'])
def test_log_format_8_ignores_an_order_that_its_release_cannot_read(ledger, field):
    command = replace(order_command(Order()), memo=f'{{"days": 35, {field}}}')
    ledger.apply(command, log_format=8)
    assert not ledger.horizon.seen
    ledger.apply(command)
    assert ledger.horizon.seen


class Sums:
    """Running sums in memory, for an incremental audit that starts from nothing."""

    def __init__(self):
        self._kinds = defaultdict(dict)

    def get(self, kind, keys):
        return {key: self._kinds[kind][key] for key in keys if key in self._kinds[kind]}

    def put(self, kind, values):
        self._kinds[kind].update(values)

    def changed(self, kind):
        yield list(self._kinds[kind])


def audit_incrementally(storage):
    sums = ServiceSums()
    audit = IncrementalAudit(storage, Sums(), sums)
    audit.add({table: list(storage.scan(table)) for table in Table})
    return audit.check(), sums.totals


def any_groups(rng, storage):
    """Choose groups as a faulty archiver might: related rows with some left out, and twice."""
    related = defaultdict(lambda: Group({}, {}))
    for key, row in storage.scan(Table.RECORD):
        if rng.random() < 0.8:
            related[decode_record(row).original_key or key].records[key] = row_digest(row)
    for key, row in storage.scan(Table.CLOSING):
        if rng.random() < 0.8:
            related[decode_closing(row).key].closings[key] = row_digest(row)
    groups = [*related.values(), *(Group({}, each.closings) for each in related.values())]
    return tuple(rng.choices(groups, k=min(len(groups), 40)))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("choose_groups", [None, any_groups])
def test_deleting_keeps_the_audits_and_totals_and_never_lets_a_key_run_twice(choose_groups):
    seen = Counter()
    for seed in range(8):
        storage, log, deleted = MemoryStorage(), [], set()
        for index, (stamp_ms, batch) in enumerate(retained_days(seed, 200, choose_groups), 1):
            log.append((index, encode_batch(stamp_ms, tuple(batch))))
            without = MemoryStorage(storage)
            payments = tuple(each for each in batch if each.type != Type.ARCHIVE)
            apply_payload(without, index, encode_batch(stamp_ms, payments))
            seen.update(each.outcome for each in apply_payload(storage, *log[-1]))
            left, written = dict(storage.scan(Table.RECORD)), dict(without.scan(Table.RECORD))
            assert not deleted & written.keys()
            assert left.items() <= written.items()
            if gone := written.keys() - left.keys():
                deleted |= gone
                assert verify(storage) == []
                assert sum_totals(storage) == sum_totals(without)
        assert audit_incrementally(storage) == ([], sum_totals(storage))
        assert read_horizon(storage).removed == len(deleted) > 20
        assert replay_and_compare(storage, log) == compare_with_entries(storage, 0, log) == []
        seen.update(key.partition(":")[0] for key, _ in storage.scan(Table.FORWARD))
    assert all(seen[each] for each in (Outcome.ARCHIVED, "period", "closings", "account"))


def test_both_audits_notice_any_missing_forward_row():
    storage = MemoryStorage()
    for index, (stamp_ms, batch) in enumerate(retained_days(1, 200), 1):
        apply_payload(storage, index, encode_batch(stamp_ms, tuple(batch)))
    keys = [key for key, _ in storage.scan(Table.FORWARD)]
    assert keys
    for key in keys:
        damaged = MemoryStorage(storage)
        damaged.put(Table.FORWARD, [(key, DELETED)])
        assert verify(damaged), key
        assert audit_incrementally(damaged)[0], key
