"""A listed row without a payment keeps a run from passing, if it has appeared during the run."""

import json
from pathlib import Path

import pytest

from loadtest.own_system.books.listing import ChargeReader

pytestmark = pytest.mark.soak

REFERENCES = """
def pay(self, payment):
    from kessai import Reply
    reference = "ch_" + payment.id[::-1]
    with LOCK:
        if reference not in dict(read_book()):
            book(reference, payment.amount)
            if payment.terminal and "extra" not in SEEN:  # a trial has only the first terminal
                SEEN.add("extra")
                %s
    return Reply(Outcome.APPROVED, reference)
"""
SECOND_BOOKING = 'book("ch_again", payment.amount)'


@pytest.fixture(autouse=True)
def earlier_rows(shop):
    shop.shorten_quiet_period()
    (shop.folder / "book").write_text("ch_old 100\nch_declined 0\n")


def list_later(shop, run):
    return shop.run("verify", run, "--system", shop.path).returncode


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("extra", "status"), [("pass", 0), ('book("ch_free", 0)', 0), (SECOND_BOOKING, 2)]
)
def test_load_test_and_its_later_listing_pass_only_without_a_new_booking(shop, extra, status):
    shop.write(REFERENCES % extra)
    done, result = shop.load("--verify")
    assert done.returncode == status, done.stderr
    with (shop.folder / "book").open("a") as book:
        book.write("ch_of_a_later_run 100\n")
    assert list_later(shop, result["evidence"]) == status


@pytest.mark.parametrize(("extra", "status"), [("pass", 0), (SECOND_BOOKING, 2)])
def test_later_listing_finds_the_new_booking_of_a_run_that_was_not_listed(
    shop, monkeypatch, extra, status
):
    def interrupt(reader):
        raise KeyboardInterrupt

    shop.write(REFERENCES % extra)
    with monkeypatch.context() as patch:
        patch.setattr(ChargeReader, "read_until_settled", interrupt)
        _, result = shop.load("--verify")
    assert json.loads(Path(result["evidence"], "earlier-rows.json").read_text()) == 2
    assert list_later(shop, result["evidence"]) == status
