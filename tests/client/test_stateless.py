"""The gateway's defences against a wrong result or a second charge."""

import datetime
import uuid

import pytest

import kessai
from kessai import Gateway, Request
from kessai_wire import settlement_pb2 as pb
from tests.client.test_client import PATIENT
from tests.client.test_gateway import build
from tests.loadtest.fake_api import FakeSettlementApi


def test_send_rejects_a_payment_that_was_reversed_between_its_attempts():
    with FakeSettlementApi(drop_responses=1) as fake, Gateway(fake.endpoints, retry=PATIENT) as api:
        settle = fake.settle

        def settle_and_reverse(*arguments):
            try:
                return settle(*arguments)
            finally:
                fake.ledger[build().key].state = pb.TRANSACTION_STATE_REVERSED

        fake.settle = settle_and_reverse
        with pytest.raises(kessai.RejectedError) as raised:
            api.send(build())
    assert raised.value.reason == "REVERSED"


def test_builders_reject_a_datetime_because_its_date_depends_on_the_time_zone():
    moment = datetime.datetime(2026, 11, 23, 20, tzinfo=datetime.UTC)
    with pytest.raises(TypeError, match="business_date"):
        build(business_date=moment)
    with pytest.raises(TypeError, match="business_date"):
        kessai.new_daily_close(merchant="M1", terminal="T1", business_date=moment, stan=1)


def test_stored_request_with_an_unknown_field_is_not_loaded():
    """Loading a saved request with a misspelt JSON field raises an error that names the field.

    Without its brand, a settled payment would be rejected as KEY_REUSED.
    """
    stored = build(brand="visa").to_json().replace('"brand"', '"Brand"')
    with pytest.raises(ValueError, match="Brand"):
        Request.from_json(stored)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("memo", uuid.UUID(int=1)),
        ("brand", b"visa"),
        ("dcc", {"card_amount_minor": 1, "card_currency": "USD", "rate": "1"}),
    ],
)
def test_request_field_of_the_wrong_type_is_named_in_the_error(name, value):
    with pytest.raises(kessai.InvalidRequestError, match=name):
        build(**{name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [("address", None), ("address", 7101), ("address", [("127.0.0.1", 7101)]), ("retry", 3)],
)
def test_gateway_argument_of_the_wrong_type_is_named_in_the_error(name, value):
    with pytest.raises(kessai.ConfigurationError, match=name):
        Gateway(**{"address": "127.0.0.1:1", name: value})
