"""The ledger audit detects inconsistent rows, and a replay of the log reproduces the ledger."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.audit import (
    compare_with_entries,
    describe_differences,
    digest,
    replay_and_compare,
    sum_totals,
    verify,
)
from node.ledger.commands import CardWrite, Service, Type, encode_batch
from node.ledger.tables import MemoryStorage, Table, decode_record, encode
from tests.node.ledger.days import Batches, days
from tests.node.ledger.harness import LedgerHarness, approved


@pytest.fixture
def populated(harness: LedgerHarness) -> LedgerHarness:
    """A ledger with rows in most tables and transactions of most kinds."""
    sale = approved(harness.do(Service.CREDIT, Type.SALE))
    approved(harness.do(Service.CREDIT, Type.REFUND, 300, of=sale.key))
    hold = approved(harness.do(Service.DCC, Type.AUTHORISE))
    approved(harness.do(Service.DCC, Type.CAPTURE, 900, of=hold.key))
    approved(harness.do(Service.E_MONEY, Type.TOP_UP, 5000))
    tap = approved(harness.do(Service.E_MONEY, Type.SALE))
    approved(harness.do(0, Type.CLOSE, token=""))
    approved(harness.do(Service.E_MONEY, Type.ADVICE, of=tap.key, write=CardWrite.NOT_WRITTEN))
    approved(harness.do(Service.POINT, Type.EARN, 50))
    coupon = approved(harness.do(Service.COUPON, Type.REDEEM, 100))
    approved(harness.do(Service.COUPON, Type.CANCEL, 100, of=coupon.key))
    approved(harness.do(Service.COUPON, Type.REDEEM, 100))
    approved(harness.do(Service.CREDIT, Type.REVERSAL, of="T1.20261123.900000.0200"))
    harness.do(Service.CREDIT, Type.SALE, token="tok-DECLINE05")
    approved(harness.do(Service.POINT, Type.CLOSE, token=""))
    return harness


@pytest.mark.parametrize("table", list(Table))
def test_audit_detects_any_missing_row(populated: LedgerHarness, table: Table) -> None:
    for lost, _ in populated.storage.scan(table):
        less = MemoryStorage()
        for each in Table:
            rows = [row for row in populated.storage.scan(each) if (each, row[0]) != (table, lost)]
            less.put(each, rows)
        found = verify(less) + describe_differences(less, populated.storage)
        assert any(lost in problem for problem in found), lost
        assert digest(less) != digest(populated.storage)


@pytest.mark.parametrize(("table", "place"), [(Table.TOTAL, 1), (Table.CLOSING, 3)])
def test_audit_detects_a_total_that_differs_from_its_transactions(
    populated: LedgerHarness, table: Table, place: int
) -> None:
    for key, row in populated.storage.scan(table):
        changed = MemoryStorage(populated.storage)
        value = msgspec.msgpack.decode(row, strict=False)
        part = value[1] if table is Table.TOTAL else value[2]
        part[place + 2 if table is Table.TOTAL else place] += 1
        changed.put(table, [(key, msgspec.msgpack.encode(value))])
        assert any(key in problem for problem in verify(changed))


@pytest.mark.parametrize("change", [-1, 1])
def test_audit_detects_a_balance_that_differs_from_its_records(
    populated: LedgerHarness, change: int
) -> None:
    (key, row), *_ = (each for each in populated.storage.scan(Table.BALANCE) if each[0][0] == "4")
    balance, holder = msgspec.msgpack.decode(row)
    changed = MemoryStorage(populated.storage)
    changed.put(Table.BALANCE, [(key, msgspec.msgpack.encode([balance + change, holder]))])
    assert any(key in problem for problem in verify(changed))


def test_audit_names_an_undecodable_row(populated: LedgerHarness) -> None:
    for table in Table:
        changed = MemoryStorage(populated.storage)
        changed.put(table, [("spoilt", b"\xc1")])
        assert any("spoilt" in problem for problem in verify(changed))


def test_ledger_digest_distinguishes_table_key_and_value_boundaries() -> None:
    """Ledgers with the same bytes split differently into tables and keys get different hashes."""
    first, second = MemoryStorage(), MemoryStorage()
    first.put(Table.RECORD, [("ab", b"c")])
    second.put(Table.RECORD, [("a", b"bc")])
    third = MemoryStorage()
    third.put(Table.TOTAL, [("ab", b"c")])
    assert len({digest(first), digest(second), digest(third), digest(MemoryStorage())}) == 4


def test_replaying_the_log_reproduces_the_ledger(populated: LedgerHarness) -> None:
    assert replay_and_compare(populated.storage, populated.log) == []


@pytest.mark.soak(ci=True)
@given(days(), st.data())
def test_audit_checks_each_record_against_its_entry_when_the_log_is_pruned(
    batches: Batches, data: st.DataObject
) -> None:
    """With a pruned log, the audit reports changed or lost payments of the remaining entries."""
    log = [(at, encode_batch(ms, tuple(batch))) for at, (ms, batch) in enumerate(batches, 1)]
    now = MemoryStorage()
    for entry in log:
        apply_payload(now, *entry)
    cut = data.draw(st.integers(0, len(log)))
    assert compare_with_entries(now, cut, log[cut:]) == []
    for key, row in now.scan(Table.RECORD):
        record = decode_record(row)
        if record.receipt.index > cut and record.type:
            changed, lost = MemoryStorage(now), MemoryStorage()
            changed.put(Table.RECORD, [(key, encode(replace(record, merchant="another")))])
            lost.put(Table.RECORD, [each for each in now.scan(Table.RECORD) if each[0] != key])
            for spoilt in (changed, lost):
                assert compare_with_entries(spoilt, cut, log[cut:]) == [
                    f"record {key}: differs from the log"
                ]
            less = [entry for entry in log[cut:] if entry[0] != record.receipt.index]
            assert any(key in problem for problem in compare_with_entries(now, cut, less))


def test_audit_totals_split_closed_and_open_amounts_by_service(populated: LedgerHarness) -> None:
    """The audit sums each service's amounts separately for before and after the daily close."""
    sums = sum_totals(populated.storage)
    assert set(sums) == {service.name for service in Service}
    credit = sums["CREDIT"]
    assert (credit["captured_minor"], credit["refunded_minor"]) == (1000, 300)
    assert (credit["closed_minor"], credit["open_minor"]) == (700, 0)
    assert sums["E_MONEY"] == {
        "count": 3,
        "captured_minor": 6000,
        "voided_minor": 1000,
        "refunded_minor": 0,
        "closed_minor": 6000,
        "open_minor": -1000,
        "balance_minor": 5000,
    }
    assert sums["COUPON"]["balance_minor"] == 0
    json.dumps(sums)
