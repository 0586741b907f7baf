"""A nonce tells a new request from the retry of an equal one with the same key (C1)."""

import asyncio

import pytest
from msgspec.structs import replace

from kessai_client import wire
from kessai_client.request import Request
from node.api.messages import settle_command
from node.ledger.admission import KEY_REUSED_REFUSAL
from node.ledger.audit import compare_with_entries
from node.ledger.commands import NONCE_FORMAT, Service, Type
from tests.node.acquirers.front_harness import Centre, in_virtual_time
from tests.node.ledger.harness import DATE, LedgerHarness, approved

SALE = Request(
    "M1",
    "T1",
    DATE,
    1,
    service=Service.CREDIT,
    type=Type.SALE,
    amount_minor=500,
    card_token="tok-one",
)

nonces = pytest.mark.parametrize(
    ("first", "second", "is_retry"),
    [(7, 7, True), (7, 0, True), (0, 7, True), (7, 2**32 - 1, False)],
)


def sale(nonce, **changes):
    return settle_command(wire.encode(replace(SALE, nonce=nonce, **changes)))


@nonces
@pytest.mark.parametrize("acquirer", ["", "cards"])
def test_equal_request_is_a_retry_unless_it_has_another_nonce(first, second, is_retry, acquirer):
    ledger = LedgerHarness()
    (receipt,) = ledger.apply(replace(sale(first), acquirer=acquirer))
    again = replace(sale(second), acquirer=acquirer)
    assert (ledger.admit(again) != KEY_REUSED_REFUSAL) == is_retry
    assert (ledger.apply(again)[0].rrn == receipt.rrn) == is_retry
    assert (
        ledger.admit(replace(sale(second, amount_minor=600), acquirer=acquirer))
        == KEY_REUSED_REFUSAL
    )
    assert compare_with_entries(ledger.storage, 0, ledger.log) == []


@nonces
@in_virtual_time
async def test_only_a_retry_joins_a_payment_at_its_acquirer(first, second, is_retry):
    centre = Centre(is_shared=True)
    node, other = await centre.start_node(), await centre.start_node()
    paying = node.submit(sale(first))
    await asyncio.sleep(0.1)
    answers = await asyncio.gather(node.submit(sale(second)), other.submit(sale(second)))
    replay = replace(approved(await paying), replayed=True)
    assert answers == [replay if is_retry else KEY_REUSED_REFUSAL] * 2
    assert centre.cards.summary() == ["SALE"]


def test_nonce_is_not_stored_while_an_earlier_release_may_get_the_retry():
    ledger = LedgerHarness()
    (receipt,) = ledger.apply(sale(7), log_format=NONCE_FORMAT - 1)
    assert receipt.fingerprint == sale(0).fingerprint
    assert ledger.admit(sale(7)).replayed
