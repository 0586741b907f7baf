"""The ledger's rules for payments that an acquirer decides."""

import pytest
from msgspec.structs import replace

from node.ledger import acquired
from node.ledger.admission import RefusalKind, admit
from node.ledger.apply import apply_payload, inquire
from node.ledger.audit import compare_with_entries, replay_and_compare, verify
from node.ledger.availability import with_log_format_check, with_offered_check
from node.ledger.commands import (
    AcquirerResult,
    Outcome,
    Service,
    State,
    Type,
    count_settled,
    encode_batch,
)
from node.ledger.tables import EMPTY_OUTBOX, MemoryStorage, Table, decode_record, find_open_outboxes
from tests.node.ledger.acquired_days import acquired_day, answer, change, outbox_items
from tests.node.ledger.harness import LedgerHarness, approved, declined


@pytest.fixture
def ledger():
    harness = LedgerHarness()
    yield harness
    harness.assert_consistent()
    assert compare_with_entries(harness.storage, 0, harness.log) == []


def payment(ledger, kind=Type.SALE, **fields):
    return replace(ledger.command(Service.CREDIT, kind, **fields), acquirer="cards")


def hold(ledger, kind=Type.SALE, **fields):
    """Make a payment pending, and return its outbox item."""
    (receipt,) = ledger.apply(payment(ledger, kind, **fields))
    assert receipt.outcome == Outcome.PENDING
    return next(item for item in outbox_items(ledger.storage) if item.rrn == receipt.rrn)


def sell(ledger, kind=Type.SALE):
    return approved(*ledger.apply(answer(hold(ledger, kind))))


def queued(ledger):
    return [
        (Type(item.command.type), item.command.amount_minor, item.original_rrn)
        for item in outbox_items(ledger.storage)
    ]


def test_Q1_pending_payment_is_in_the_outbox_and_in_no_total(ledger):
    item = hold(ledger)
    assert find_open_outboxes(ledger.storage) == ["T1"]
    assert inquire(ledger.storage, item.command.key) is None
    assert ledger.open() == ()


def test_approval_keeps_the_rrn_that_the_acquirer_saw_and_its_approval_code(ledger):
    item = hold(ledger)
    receipt = approved(*ledger.apply(answer(item)))
    assert (receipt.rrn, receipt.approval_code, receipt.index) == (item.rrn, "A12345", 2)
    assert ledger.inquire(receipt.key).acquirer == "cards"
    assert ledger.open()[0].captured_minor == 1000
    assert find_open_outboxes(ledger.storage) == []


def test_Q1_payment_that_the_ledger_declines_is_never_queued(ledger):
    declined(*ledger.apply(payment(ledger, token="tok-LOST41")), "41")
    ledger.do(Service.UNIONPAY, Type.SALE)
    declined(*ledger.apply(payment(ledger, merchant="SHOP-2")), "58")
    assert queued(ledger) == []


@pytest.mark.parametrize("codes", [("00", "68"), ("68", "00"), ("05", "00")])
def test_Q2_first_result_of_a_payment_wins(ledger, codes):
    item = hold(ledger)
    first, second = ledger.apply(*(answer(item, c, needs_reversal=c == "68") for c in codes))
    assert first.response_code == codes[0]
    assert second == replace(first, replayed=True)
    assert queued(ledger) == ([(Type.REVERSAL, 1000, item.rrn)] if codes[0] == "68" else [])


def test_Q2_response_to_another_rrn_of_the_same_key_resolves_nothing(ledger):
    item = hold(ledger)
    (receipt,) = ledger.apply(answer(replace(item, rrn="0000000FF000")))
    assert receipt.outcome == Outcome.INTERNAL
    assert outbox_items(ledger.storage) == [item]


def test_Q3_retry_of_a_pending_payment_is_not_queued_again_or_refused(ledger):
    item = hold(ledger)
    closed_site = with_offered_check("b", ["POINT"], lambda each: admit(ledger.storage, each))
    for (receipt,) in (ledger.apply(item.command), closed_site([item.command])):
        assert (receipt.outcome, receipt.rrn, receipt.replayed) == (Outcome.PENDING, item.rrn, True)
    assert outbox_items(ledger.storage) == [item]


def test_Q3_retry_while_the_link_is_down_does_not_decline_a_pending_payment(ledger):
    item = hold(ledger)
    (receipt,) = ledger.apply(replace(item.command, result=AcquirerResult("", "91")))
    assert receipt.outcome == Outcome.PENDING


def test_pending_key_with_other_content_is_refused(ledger):
    item = hold(ledger)
    other = payment(ledger, amount=5, stan=item.command.stan)
    assert ledger.refusal(other) is RefusalKind.KEY_REUSED
    declined(*ledger.apply(other), "12")


def test_Q3_terminal_reversal_gives_up_a_pending_payment(ledger):
    item = hold(ledger)
    approved(ledger.do(Service.CREDIT, Type.REVERSAL, of=item.command.key))
    declined(*ledger.apply(answer(item)), "21")
    assert queued(ledger) == [(Type.REVERSAL, 1000, item.rrn)]
    assert ledger.open() == ()


@pytest.mark.parametrize(
    ("service", "fields", "code"),
    [(Service.CREDIT, {"merchant": "SHOP-2"}, "25"), (Service.POINT, {}, "57")],
)
def test_reversal_that_does_not_match_leaves_the_payment_pending(ledger, service, fields, code):
    item = hold(ledger)
    declined(ledger.do(service, Type.REVERSAL, of=item.command.key, **fields), code)
    approved(*ledger.apply(answer(item)))


def test_Q4_approval_that_the_ledger_can_no_longer_book_is_reversed(ledger):
    item = hold(ledger)
    ledger.do(Service.UNIONPAY, Type.SALE, merchant="SHOP-2")
    declined(*ledger.apply(answer(item)), "58")
    assert queued(ledger) == [(Type.REVERSAL, 1000, item.rrn)]


def test_charge_is_reversed_if_a_node_without_the_acquirer_decided_the_retry(ledger):
    item = hold(ledger)
    local = approved(*ledger.apply(replace(item.command, acquirer="")))
    assert ledger.apply(answer(item)) == (replace(local, replayed=True),)
    assert queued(ledger) == [(Type.REVERSAL, 1000, item.rrn)]


def test_Q4_follow_ups_are_queued_in_order_until_acknowledged(ledger):
    original = sell(ledger, Type.AUTHORISE)
    approved(ledger.do(Service.CREDIT, Type.CAPTURE, 800, of=original.key, token=""))
    approved(ledger.do(Service.CREDIT, Type.REFUND, 300, of=original.key, terminal="T2"))
    declined(ledger.do(Service.CREDIT, Type.REFUND, 600, of=original.key), "61")
    assert queued(ledger) == [(Type.CAPTURE, 800, original.rrn), (Type.REFUND, 300, original.rrn)]
    capture = outbox_items(ledger.storage)[0]
    assert (capture.command.acquirer, capture.command.card_token) == ("cards", "tok-one")
    assert count_settled(ledger.apply(answer(capture), answer(capture))) == 0
    assert queued(ledger) == [(Type.REFUND, 300, original.rrn)]


def test_reversal_of_a_declined_payment_sends_nothing(ledger):
    receipt = declined(*ledger.apply(answer(hold(ledger), "05")), "05")
    approved(ledger.do(Service.CREDIT, Type.REVERSAL, of=receipt.key))
    assert queued(ledger) == []


def test_close_includes_a_payment_when_it_is_approved(ledger):
    item = hold(ledger)
    assert ledger.do(0, Type.CLOSE, token="").totals == ()
    approved(*ledger.apply(answer(item)))
    assert ledger.do(0, Type.CLOSE, token="").totals[0].captured_minor == 1000


def test_Q7_full_outbox_accepts_only_reversals_and_other_acquirers(ledger, monkeypatch):
    monkeypatch.setattr(acquired, "OUTBOX_MAX", 2)
    sale = sell(ledger)
    hold(ledger), hold(ledger)
    assert "sales slip" in declined(*ledger.apply(payment(ledger)), "91").reason
    declined(ledger.do(Service.CREDIT, Type.REFUND, of=sale.key), "91")
    approved(ledger.do(Service.CREDIT, Type.REVERSAL, of=sale.key))
    (other,) = ledger.apply(replace(payment(ledger), acquirer="bank"))
    assert other.outcome == Outcome.PENDING


def test_Q8_decline_of_a_full_outbox_says_that_an_operator_must_act(ledger, monkeypatch):
    monkeypatch.setattr(acquired, "OUTBOX_MAX", 1)
    approved(ledger.do(Service.CREDIT, Type.REFUND, of=sell(ledger).key))
    (refund,) = outbox_items(ledger.storage)
    ledger.apply(change(Type.HOLD, refund))
    assert "resend or dismiss" in declined(*ledger.apply(payment(ledger)), "91").reason
    ledger.apply(change(Type.DISMISS, refund))
    hold(ledger)


def test_Q8_only_a_held_message_can_be_dismissed(ledger):
    approved(ledger.do(Service.CREDIT, Type.REFUND, of=sell(ledger).key))
    hold(ledger)
    before = outbox_items(ledger.storage)
    ledger.apply(*(change(Type.DISMISS, item) for item in before))
    assert (outbox_items(ledger.storage), list(ledger.storage.scan(Table.DECISION))) == (before, [])


def test_Q6_response_from_before_a_late_approval_does_not_remove_its_reversal(ledger):
    item = hold(ledger)
    ledger.apply(answer(item, "68", needs_reversal=True))
    (first,) = outbox_items(ledger.storage)
    ledger.apply(acquired.reverse_again_command(first), answer(first, "25"))
    assert [each.was_approved for each in outbox_items(ledger.storage)] == [True]


def test_Q6_late_approval_never_reverses_a_sale_or_a_pending_payment(ledger):
    item = hold(ledger)
    again = acquired.reverse_again_command(acquired.reversal_of(item, 0))
    approved(ledger.apply(again, answer(item), again)[1])
    assert queued(ledger) == []


def test_audit_reports_a_held_message_or_a_decision_that_differs_from_the_log(ledger):
    approved(ledger.do(Service.CREDIT, Type.REFUND, of=sell(ledger).key))
    (refund,) = outbox_items(ledger.storage)
    ledger.apply(change(Type.HOLD, refund), change(Type.RESEND, refund))
    ledger.apply(change(Type.HOLD, *outbox_items(ledger.storage)))
    damaged = MemoryStorage(ledger.storage)
    for table in (Table.OUTBOX, Table.DECISION):
        damaged.put(table, [(key, EMPTY_OUTBOX) for key, _ in damaged.scan(table)])
    problems = replay_and_compare(damaged, ledger.log)
    assert [each.split()[0] for each in problems] == ["outbox", "decision"]


def test_acquirer_needs_log_format_6(ledger):
    (refusal,) = with_log_format_check(lambda: 5, lambda commands: [None])([payment(ledger)])
    assert (refusal.response_code, "upgrade finish" in refusal.message) == ("91", True)
    with pytest.raises(ValueError, match="no acquirers"):
        encode_batch(0, (payment(ledger),), 5)


def test_audit_reports_a_logged_payment_that_is_neither_pending_nor_recorded():
    ledger = LedgerHarness()
    key = hold(ledger).command.key
    assert compare_with_entries(MemoryStorage(), 0, ledger.log) == [
        f"record {key}: differs from the log"
    ]


def net_charges(messages):
    """Return the yen that an acquirer keeps for each payment RRN after these messages."""
    charged = {}
    for item in messages:
        kind, amount = item.command.type, item.command.amount_minor
        if kind in (Type.VOID, Type.REVERSAL):
            charged[item.original_rrn] = 0
        elif item.original_rrn:
            charged[item.original_rrn] += amount if kind == Type.CAPTURE else -amount
        else:
            charged[item.rrn] = amount if kind == Type.SALE else 0
    return {rrn: amount for rrn, amount in charged.items() if amount}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", range(30))
def test_messages_of_a_random_day_charge_exactly_what_the_ledger_holds(seed):
    storage, log, messages, refused = MemoryStorage(), [], {}, set()
    for stamp_ms, batch in acquired_day(seed, 150):
        results = [each.result for each in batch if each.type == Type.RESOLVE]
        refused.update(result.rrn for result in results if result.code == "05")
        log.append((len(log) + 1, encode_batch(stamp_ms, tuple(batch))))
        apply_payload(storage, *log[-1])
        messages |= {(item.rrn, item.original_rrn): item for item in outbox_items(storage)}
    assert verify(storage) == []
    assert compare_with_entries(storage, 0, log) == []
    pending = {item.rrn for item in outbox_items(storage) if not item.original_rrn}
    records = [decode_record(row) for _, row in storage.scan(Table.RECORD)]
    sold = {
        record.receipt.rrn: record.captured_minor - record.refunded_minor
        for record in records
        if record.acquirer
        and record.state in (State.CAPTURED, State.REFUNDED)
        and record.captured_minor > record.refunded_minor
    }
    sent = [item for item in messages.values() if item.rrn not in pending | refused]
    assert sent
    assert net_charges(sent) == sold
