"""How an embedded node finds a merchant's terminals."""

import pytest

from node.ledger.tables import business_date_of
from node.storage import sales
from tests.deploy.local.test_migrations import FIRST, SECOND, unpack
from tests.deploy.sales.shop import open_shop
from tests.node.driver import alone
from tests.node.storage.parts import opened


@pytest.fixture(autouse=True, params=[0, sales._CATCH_UP_ROWS], ids=["probing", "catching-up"])
def discovery(request, monkeypatch):
    monkeypatch.setattr(sales, "_CATCH_UP_ROWS", request.param)


def test_terminals_are_found_as_they_appear_and_change_hands(tmp_path):
    with open_shop(tmp_path) as shop:
        assert shop.rows() == []
        keys = [shop.pay(1, terminal_id=name).key for name in ("T", "T-1", "T0", "-")]
        assert {row["key"].lstrip("'") for row in shop.rows()} == set(keys)
        for merchant in ("M2", "M3", "M4"):
            shop.pay(1, merchant_id=merchant)
            shop.close(merchant)
        shop.submit(*(shop.command(1, terminal_id="T") for _ in range(600)))
        assert len(shop.rows(merchant="M3")) == 1
        assert len(shop.rows()) == 604


@pytest.mark.parametrize("release", [FIRST, SECOND])
def test_the_sales_of_a_release_appear_on_the_site(tmp_path, monkeypatch, release):
    found = [each["reply"] for each in unpack(release, tmp_path) if each["reply"].get("found")]
    store, _, recovered = opened(tmp_path / "data/a1")
    records = [store.inquire(each["reply"]["idempotency_key"]) for each in found]
    store.close()
    monkeypatch.setattr(alone, "CLUSTER", recovered.meta.cluster_id)
    booked = [each for each in records if each.close_number]
    with open_shop(tmp_path / "data") as shop:
        shown = {
            row["key"]: int(row["amount"])
            for merchant, day in {(r.merchant, business_date_of(r.receipt.key)) for r in booked}
            for row in shop.rows(f"day={day}", merchant)
        }
    assert len(booked) >= 20
    assert [shown[each.receipt.key] for each in booked] == [each.amount_minor for each in booked]
