"""Idempotency keys that are repeated or reused, and empty or malformed log entries."""

import msgspec
import pytest

from node.ledger.admission import Refusal, RefusalKind
from node.ledger.apply import apply_payload
from node.ledger.audit import digest
from node.ledger.commands import PayloadError, Service, ServiceTotal, Type, encode_batch
from tests.node.ledger.harness import LedgerHarness, approved, declined

CREDIT = Service.CREDIT


def test_new_leaders_empty_log_entry_leaves_the_ledger_unchanged(harness: LedgerHarness) -> None:
    before = digest(harness.storage)
    assert apply_payload(harness.storage, 1, b"") == ()
    assert digest(harness.storage) == before


@pytest.mark.parametrize(
    ("payload", "what"),
    [
        (b"\x00", None),
        (b"\x93", None),
        (encode_batch(1, (), log_format=4)[:-1] + b"\x00", None),
        (msgspec.msgpack.encode((4, 1, (), 1)), "format 4 has a reference offset"),
        (msgspec.msgpack.encode((5, 1, (), -1)), None),
        (msgspec.msgpack.encode((99, 1, ())), "format 99"),
    ],
)
def test_applying_a_malformed_payload_raises_payload_error(
    harness: LedgerHarness, payload: bytes, what: str | None
) -> None:
    with pytest.raises(PayloadError, match=what):
        apply_payload(harness.storage, 1, payload)


def test_duplicate_command_in_one_entry_is_applied_once(harness: LedgerHarness) -> None:
    command = harness.command(CREDIT, Type.SALE)
    first, second = harness.apply(command, command)
    assert (first.replayed, second.replayed) == (False, True)
    assert second == msgspec.structs.replace(first, replayed=True)
    assert harness.open() == (ServiceTotal(CREDIT, 1, 1000),)


def test_idempotency_key_reused_with_other_content_is_refused(harness: LedgerHarness) -> None:
    approved(harness.do(CREDIT, Type.SALE, stan=7))
    answer = harness.admit(harness.command(CREDIT, Type.SALE, 1001, stan=7))
    assert isinstance(answer, Refusal)
    assert (answer.kind, answer.response_code) == (RefusalKind.KEY_REUSED, "12")


def test_key_reused_within_one_entry_is_declined_and_keeps_the_first_result(
    harness: LedgerHarness,
) -> None:
    """If two payments in one batch share an idempotency key, the second is declined."""
    first, second = harness.apply(
        harness.command(CREDIT, Type.SALE, stan=7),
        harness.command(CREDIT, Type.REFUND, 1001, stan=7),
    )
    assert first.key == second.key
    declined(second, "12")
    assert not second.replayed
    assert harness.inquire(first.key).receipt == first
    assert harness.open() == (ServiceTotal(CREDIT, 1, 1000),)
