"""Fingerprints: the fields that distinguish a retry from a different request."""

import pytest

from kessai_wire import settlement_pb2 as pb
from node.api import messages
from node.ledger.commands import Command, decode_batch, encode_batch
from tests.node.api.fake_server import KEY, sale


def command(request: pb.SettleRequest | pb.CloseRequest) -> Command:
    made = (
        messages.settle_command(request)
        if isinstance(request, pb.SettleRequest)
        else messages.close_command(request)
    )
    assert isinstance(made, Command), made
    return made


REFUND = {"type": pb.TRANSACTION_TYPE_REFUND, "original_key": "T0001.20261123.000001.0200"}
OFFER = {
    "service": 7,
    "dcc": pb.DccOffer(card_amount_minor=804, card_currency="USD", rate="0.0067"),
}
OTHER_OFFER = pb.DccOffer(card_amount_minor=816, card_currency="USD", rate="0.0068")
ADVICE = {**REFUND, "service": 4, "type": 12, "amount_minor": 0, "card_write": 2}


def test_identical_settle_requests_get_the_same_idempotency_key_and_fingerprint() -> None:
    first, again = command(sale()), command(sale())
    assert (first.key, first.fingerprint) == (again.key, again.fingerprint)
    assert first.key == KEY
    assert len(first.fingerprint) == 16


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({}, {"merchant_id": "M0002"}),
        ({}, {"service": pb.SERVICE_UNIONPAY}),
        ({}, {"brand": "JCB"}),
        ({}, {"amount_minor": 1201}),
        ({}, {"card_token": "tok-3f9b"}),
        ({}, REFUND),
        (REFUND, {**REFUND, "original_key": "T0001.20261123.000002.0200"}),
        (OFFER, {**OFFER, "dcc": OTHER_OFFER}),
        (ADVICE, {**ADVICE, "card_write": 3}),
    ],
)
def test_fingerprint_changes_with_each_financial_field(
    one: dict[str, object], other: dict[str, object]
) -> None:
    """A request that reuses a key with other financial details is not taken for a retry."""
    first, second = command(sale(**one)), command(sale(**other))
    assert first.key == second.key
    assert first.fingerprint != second.fingerprint


@pytest.mark.parametrize("changes", [{"memo": "again"}, {"card_last4": ""}])
def test_fingerprint_ignores_the_memo_and_last_four_digits(changes: dict[str, object]) -> None:
    """A retry still matches its original if only the memo or the card's last digits differ."""
    assert command(sale(**changes)).fingerprint == command(sale()).fingerprint


def test_close_fingerprint_changes_with_its_expected_totals_and_service() -> None:
    """A daily close with other expected totals or another service is not taken for a retry."""

    def close(**changes: object) -> Command:
        fields: dict[str, object] = {
            "merchant_id": "M0001",
            "terminal_id": "T0001",
            "business_date": 20261123,
            "stan": 900,
        }
        return command(pb.CloseRequest(**{**fields, **changes}))  # type: ignore[arg-type]

    totals = [pb.ServiceTotal(service=pb.SERVICE_CREDIT, count=1, captured_minor=5)]
    assert close().fingerprint == close().fingerprint
    assert close().fingerprint != close(expected=totals).fingerprint
    assert close().fingerprint != close(service=1).fingerprint
    assert close().key == close(expected=totals).key


def test_commands_round_trip_through_the_log_encoding() -> None:
    commands = (command(sale(**OFFER)), command(sale(memo="領収書")))
    assert decode_batch(encode_batch(1, commands)).commands == commands
