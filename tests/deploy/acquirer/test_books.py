"""The test acquirer's decisions."""

import random

import pytest
from msgspec.structs import replace

from deploy.acquirer.books import Books
from node.acquirers.messages import Kind, Request

SALE = Request(Kind.SALE, "00000000A001", 1, merchant="M1", terminal="T1", amount_minor=500)
REVERSAL = replace(SALE, kind=Kind.REVERSAL, original_rrn=SALE.rrn)
REFUND = replace(REVERSAL, kind=Kind.REFUND, rrn="00000000B001", amount_minor=200)


def book(books: Books, *requests: Request) -> list[str]:
    """Handle the requests, and return all entries as "TYPE CODE"."""
    for request in requests:
        books.handle(request, 7)
    return [f"{entry.type} {entry.response_code}" for entry in books.entries]


def test_duplicate_payment_gets_first_response_when_duplicates_are_detected() -> None:
    books = Books()
    first = books.handle(replace(SALE, is_repeat=True), 1)
    assert (first.code, first.amount_minor, len(first.approval_code)) == ("00", 500, 6)
    assert books.handle(SALE, 2) == first
    assert book(books, REVERSAL, SALE) == ["SALE 00", "REVERSAL 00"]


def test_duplicate_payment_is_charged_twice_without_detection() -> None:
    assert book(Books(detects_duplicates=False), SALE, SALE) == ["SALE 00", "SALE 00"]


def test_advices_take_effect_once_without_detection() -> None:
    entries = book(Books(False, False), SALE, REFUND, REVERSAL, REFUND, REVERSAL)
    assert entries == ["SALE 00", "REFUND 00", "REVERSAL 00"]


def test_payment_is_declined_after_remembered_early_reversal() -> None:
    assert book(Books(), REVERSAL, SALE, REVERSAL) == ["REVERSAL 25", "SALE 12"]


def test_second_reversal_undoes_payment_when_first_was_forgotten() -> None:
    books = Books(remembers_reversals=False)
    assert book(books, REVERSAL, SALE) == ["SALE 00"]
    assert book(books, REVERSAL, REVERSAL) == ["SALE 00", "REVERSAL 00"]


def test_second_reversal_undoes_payment_when_memory_was_turned_off_in_between() -> None:
    books = Books()
    book(books, REVERSAL)
    books.remembers_reversals = False
    assert book(books, SALE, REVERSAL, REVERSAL) == ["REVERSAL 25", "SALE 00", "REVERSAL 00"]


def test_advice_is_rejected_for_unknown_or_undone_payment() -> None:
    assert book(Books(), REFUND) == ["REFUND 25"]
    assert book(Books(), SALE, REVERSAL, REFUND)[-1] == "REFUND 12"


def test_reused_reference_number_is_declined_for_another_payment() -> None:
    assert book(Books(), SALE, replace(SALE, amount_minor=1), SALE) == ["SALE 00", "SALE 94"]


def test_decline_rate_declines_about_that_share() -> None:
    books = Books(decline_rate=0.2, random=random.Random(1).random)
    entries = book(books, *(replace(SALE, rrn=f"{number:012X}") for number in range(1000)))
    assert 150 < entries.count("SALE 05") < 250


@pytest.mark.parametrize("seed", range(20))
def test_restored_books_decide_as_the_original_ones(seed: int) -> None:
    chance = random.Random(seed)
    settings = (chance.random() < 0.5, chance.random() < 0.5)
    original, restored = Books(*settings), Books(*settings)
    book(original, *chance.choices([SALE, REVERSAL, REFUND], k=3))
    for entry in original.entries:
        restored.apply(entry)
    for request in chance.choices([SALE, REVERSAL, REFUND], k=5):
        assert restored.handle(request, 9) == original.handle(request, 9)


@pytest.mark.parametrize(
    ("setting", "code", "entries"),
    [("is_in_cutover", "90", []), ("defer_rate", "91", []), ("reject_rate", "57", ["REFUND 57"])],
)
def test_refused_advice_takes_effect_once_when_it_is_sent_again(setting, code, entries) -> None:
    books = Books()
    book(books, SALE)
    setattr(books, setting, 1)
    assert books.handle(REFUND, 2).code == code
    setattr(books, setting, 0)
    assert book(books, REFUND, REFUND) == ["SALE 00", *entries, "REFUND 00"]
    books.reject_rate = books.defer_rate = 1
    assert books.handle(REFUND, 3).code == "00"


def test_payment_is_not_booked_during_the_cutover() -> None:
    books = Books()
    books.is_in_cutover = True
    assert (books.handle(SALE, 1).code, books.entries) == ("90", [])
