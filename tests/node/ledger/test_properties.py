"""Ledger invariants over random sequences of commands."""

from collections import Counter, defaultdict

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.ledger.admission import DECLINE_CODE, Refusal, admit
from node.ledger.apply import apply_payload, read_interim_totals
from node.ledger.audit import digest, verify
from node.ledger.commands import (
    CardWrite,
    Command,
    Dcc,
    Outcome,
    Receipt,
    Service,
    ServiceTotal,
    State,
    Type,
    encode_batch,
)
from node.ledger.services import ALLOWED
from node.ledger.tables import (
    MemoryStorage,
    Table,
    closing_key,
    decode_closing,
    decode_record,
    terminal_of,
)
from tests.node.ledger.days import TERMINALS, Batches, day, days, run


def new_approvals(results: list[tuple[Command, Receipt]]) -> list[tuple[Command, Receipt]]:
    """Return the approvals that are not replays."""
    return [
        (command, receipt)
        for command, receipt in results
        if receipt.outcome == Outcome.APPROVED and not receipt.replayed
    ]


@pytest.mark.soak(ci=True)
def test_random_test_payments_cover_every_transaction_type_decline_code_and_state() -> None:
    approvals: Counter[tuple[int, int]] = Counter()
    codes: Counter[str] = Counter()
    states: Counter[int] = Counter()
    for seed in range(60):
        storage, results = run(day(seed, 100))
        for command, _ in new_approvals(results):
            approvals[command.service, command.type] += 1
        codes.update(receipt.response_code for _, receipt in results)
        states.update(decode_record(row).state for _, row in storage.scan(Table.RECORD))
    for service, kinds in ALLOWED.items():
        assert all(approvals[service, kind] >= 3 for kind in kinds), service.name
    assert approvals[0, Type.CLOSE] >= 3
    assert {"00", "12", "13", "21", "25", "51", "57", "58", "61", "94", "95"} <= codes.keys()
    assert set(State) <= states.keys()


@pytest.mark.soak(ci=True)
@given(days())
def test_ledger_passes_the_audit_after_every_entry(batches: Batches) -> None:
    storage = MemoryStorage()
    for index, (stamp, batch) in enumerate(batches, 1):
        apply_payload(storage, index, encode_batch(stamp, tuple(batch)))
        assert verify(storage) == []


@pytest.mark.soak(ci=True)
@given(days())
def test_approved_amounts_equal_closed_plus_open_totals(
    batches: Batches,
) -> None:
    """Per service, net approved amounts equal the daily-close totals plus those not yet closed."""
    storage, results = run(batches)
    sums: dict[int, int] = defaultdict(int)
    captured: dict[str, int] = {}
    for command, receipt in new_approvals(results):
        kind, amount = command.type, command.amount_minor
        if kind in (Type.SALE, Type.TOP_UP, Type.EARN, Type.REDEEM):
            captured[command.key] = amount
            sums[command.service] += amount
        elif kind == Type.CAPTURE:
            captured[command.original_key] = amount
            sums[command.service] += amount
        elif kind == Type.REFUND:
            sums[command.service] -= amount
        elif kind in (Type.VOID, Type.CANCEL, Type.REVERSAL) or (
            kind == Type.ADVICE and command.card_write == CardWrite.NOT_WRITTEN
        ):
            sums[command.service] -= captured.pop(command.original_key, 0)  # once
        elif kind == Type.CLOSE:
            for total in receipt.totals:
                sums[total.service] -= _net(total)
    for terminal in TERMINALS:
        for total in read_interim_totals(storage, terminal, 0):
            sums[total.service] -= _net(total)
    assert not any(sums.values()), dict(sums)


@given(days())
def test_daily_close_includes_only_the_closing_merchants_transactions(batches):
    storage, _ = run(batches)
    records = {key: decode_record(row) for key, row in storage.scan(Table.RECORD)}
    closes = {key: records[decode_closing(row).key] for key, row in storage.scan(Table.CLOSING)}
    for key, record in records.items():
        booked = record.original_key if record.type == Type.ADVICE else key
        close = closes.get(closing_key(terminal_of(booked), record.service, record.close_number))
        assert close is None or close.merchant == records[booked].merchant


def _net(total: ServiceTotal) -> int:
    """Return a total's captured amount minus its voided and refunded amounts."""
    return total.captured_minor - total.voided_minor - total.refunded_minor


@given(days())
def test_balances_match_the_approved_transactions_and_are_never_negative(batches: Batches) -> None:
    _, results = run(batches)
    balances: dict[tuple[int, str], int] = defaultdict(int)
    begun: dict[str, tuple[int, int]] = {}
    for command, receipt in new_approvals(results):
        if command.service not in (Service.E_MONEY, Service.POINT) or command.type == Type.CLOSE:
            continue
        account = (command.service, command.card_token)
        sign = {Type.TOP_UP: 1, Type.EARN: 1, Type.SALE: -1, Type.REDEEM: -1}.get(
            Type(command.type)
        )
        if sign is not None:
            begun[command.key] = (sign, command.amount_minor)
            balances[account] += sign * command.amount_minor
        elif command.type == Type.REFUND:
            balances[account] += command.amount_minor
        elif command.type in (Type.REVERSAL, Type.CANCEL) or (
            command.type == Type.ADVICE and command.card_write == CardWrite.NOT_WRITTEN
        ):
            sign, amount = begun.pop(command.original_key, (0, 0))
            balances[account] -= sign * amount
            if not sign:
                continue  # where nothing was taken back, there is no balance to tell
        assert receipt.balance_minor == balances[account] >= 0


@given(days())
def test_merchant_can_change_another_merchants_payment_only_to_resolve_an_unknown_outcome(
    batches: Batches,
) -> None:
    """A merchant can affect another's payment only by resolving an unconfirmed e-money write."""
    _, results = run(batches)
    begun: dict[str, Command] = {}
    unknown: set[str] = set()
    for command, _ in new_approvals(results):
        original = begun.get(command.original_key)
        if original is None or command.type == Type.EARN:
            begun[command.key] = command
        elif original.merchant != command.merchant:
            assert command.type == Type.ADVICE
            assert original.key in unknown
        if command.type == Type.ADVICE:
            unknown.discard(command.original_key)
            if command.card_write == CardWrite.UNKNOWN:
                unknown.add(command.original_key)


@pytest.mark.soak(ci=True)
@given(days())
def test_reapplying_the_log_replays_its_receipts_and_changes_nothing(batches: Batches) -> None:
    storage, results = run(batches)
    before = digest(storage)
    first: dict[str, Receipt] = {}
    for _, receipt in results:
        if receipt.response_code != "12":
            first.setdefault(receipt.key, msgspec.structs.replace(receipt, replayed=True))
    for index, (stamp, batch) in enumerate(batches, 100):
        receipts = apply_payload(storage, index, encode_batch(stamp + 1, tuple(batch)))
        for receipt in receipts:
            assert receipt.response_code == "12" or receipt == first[receipt.key]
    assert digest(storage) == before


@given(days())
def test_payment_results_do_not_depend_on_batch_boundaries(batches: Batches) -> None:
    _, together = run(batches)
    _, alone = run([(stamp, [command]) for stamp, batch in batches for command in batch])

    def outcomes(results: list[tuple[Command, Receipt]]) -> list[tuple[object, ...]]:
        """Return the receipt fields that must not depend on how commands are batched."""
        return [
            (
                receipt.key,
                receipt.response_code,
                receipt.state,
                receipt.balance_minor,
                receipt.replayed,
                receipt.totals,
            )
            for _, receipt in results
        ]

    assert outcomes(together) == outcomes(alone)


@pytest.mark.soak(ci=True)
@given(days())
def test_ledger_admission_check_agrees_with_applying_the_command(batches: Batches) -> None:
    """The check made before logging a payment predicts the result of applying it."""
    storage = MemoryStorage()
    index = 0
    for stamp, batch in batches:
        for command in batch:
            index += 1
            before = digest(storage)
            (answer,) = admit(storage, (command,))
            assert digest(storage) == before
            money = _money(storage)
            (receipt,) = apply_payload(storage, index, encode_batch(stamp, (command,)))
            if isinstance(answer, Receipt):
                assert receipt == answer
                assert digest(storage) == before
            elif isinstance(answer, Refusal):
                assert receipt.outcome == Outcome.DECLINED
                assert answer.final or receipt.response_code == DECLINE_CODE[answer.kind]
                assert _money(storage) == money
            elif command.type != Type.EARN:  # only apply checks receipts
                # What is left to apply: funds, coupons, expiry; never what admission could see.
                assert not receipt.replayed
                assert receipt.response_code in {"00", "51", "57", "58", "21", "95"}
                if receipt.response_code == "21":
                    assert "expired" in receipt.reason
                if receipt.response_code == "57":
                    assert "coupon" in receipt.reason


def _money(storage: MemoryStorage) -> list[list[tuple[str, bytes]]]:
    """Return the rows of every ledger table except the transaction records."""
    return [list(storage.scan(table)) for table in Table if table is not Table.RECORD]


_number = st.integers(-(2**63), 2**63 - 1)
_small = st.integers(-1, 21)
_text = st.text(max_size=12) | st.sampled_from(
    ["T1", "tok-a", "tok-DECLINE05", "T1.20261123.000001.0200", "T1.20261123.000001.0100"]
)


@pytest.mark.soak(ci=True)
@given(
    st.lists(
        st.lists(
            st.builds(
                Command,
                key=_text,
                fingerprint=st.binary(max_size=2),
                merchant=st.just("M") | _text,
                terminal=_text,
                service=_small | _number,
                brand=_text,
                type=_small | _number,
                amount_minor=st.integers(-1, 3) | _number,
                currency=_text,
                business_date=_number,
                stan=_number,
                card_token=_text,
                card_last4=_text,
                original_key=_text,
                dcc=st.none() | st.builds(Dcc, _number, _text, _text),
                card_write=_small | _number,
                memo=_text,
                expected=st.none()
                | st.lists(
                    st.builds(ServiceTotal, _small, _number, _number, _number, _number),
                    max_size=2,
                ).map(tuple),
            ),
            max_size=6,
        ),
        max_size=4,
    ),
    _number,
)
def test_arbitrary_commands_never_crash_apply_or_admission(
    batches: list[list[Command]], stamp: int
) -> None:
    storage = MemoryStorage()
    for index, batch in enumerate(batches, 1):
        receipts = apply_payload(storage, index, encode_batch(stamp, tuple(batch)))
        assert [receipt.key for receipt in receipts] == [command.key for command in batch]
        admit(storage, batch)
