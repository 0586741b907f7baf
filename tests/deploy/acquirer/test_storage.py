"""The test acquirer's books on disk, and its daily file."""

import random
from contextlib import closing

import pytest
from msgspec.structs import replace

from deploy.acquirer.books import Entry
from deploy.acquirer.storage import (
    BOOKS_FILE,
    BooksError,
    BooksFile,
    find_end,
    iterate_entries,
    write_daily_file,
)
from node.acquirers.messages import Kind

SALE = Entry(
    "00000001A001", "", Kind.SALE, 1200, "00", "000001", "M1", "T1", 20261123, 1795395845678
)
REFUND = replace(
    SALE, rrn="00000002B002", original_rrn=SALE.rrn, type=Kind.REFUND, business_date=20261124
)


def read_entries(folder):
    return list(iterate_entries(folder))


def append(folder, *entries):
    """Open the books and append entries. Return those that were restored first."""
    restored = []
    with closing(BooksFile(folder, restored.append)) as books:
        books.append(entries)
    return restored


@pytest.mark.parametrize("torn", [b"", b"0123abcd {"])
def test_entries_after_an_earlier_end_are_read_without_those_before_it(tmp_path, torn):
    append(tmp_path, *[SALE] * 1000)
    path = tmp_path / BOOKS_FILE
    path.write_bytes(path.read_bytes() + torn)
    end = find_end(tmp_path)
    append(tmp_path, REFUND)
    path.write_bytes(b"x" * end + path.read_bytes()[end:])
    assert list(iterate_entries(tmp_path, end)) == [REFUND]


def test_books_of_format_1_are_read(tmp_path):
    (tmp_path / "books-v1.log").write_text(
        '118725e8 {"rrn":"00000001A001","original_rrn":"","type":"SALE","amount":1200,'
        '"response_code":"00","approval_code":"000001","merchant":"M1","terminal":"T1",'
        '"business_date":20261123,"processed_at_ms":1795395845678}\n'
    )
    assert read_entries(tmp_path) == [SALE]


@pytest.mark.parametrize("seed", range(10))
def test_books_that_end_at_any_byte_keep_their_complete_entries(tmp_path, seed):
    append(tmp_path, SALE, REFUND)
    content = (tmp_path / BOOKS_FILE).read_bytes()
    kept = content[: random.Random(seed).randrange(len(content))]
    (tmp_path / BOOKS_FILE).write_bytes(kept)
    complete = [SALE] * kept.count(b"\n")
    assert read_entries(tmp_path) == append(tmp_path, REFUND) == complete
    assert read_entries(tmp_path) == [*complete, REFUND]


def test_flipped_bit_is_reported_and_leaves_the_file_unchanged(tmp_path):
    append(tmp_path, SALE, REFUND)
    content, chance = (tmp_path / BOOKS_FILE).read_bytes(), random.Random(1)
    for position in chance.sample(range(len(content) - 1), 60):
        damaged = bytearray(content)
        damaged[position] ^= 1 << chance.randrange(8)
        (tmp_path / BOOKS_FILE).write_bytes(damaged)
        for use in (read_entries, append):
            with pytest.raises(BooksError, match=r"line [12] is damaged"):
                use(tmp_path)
        assert (tmp_path / BOOKS_FILE).read_bytes() == damaged


def test_second_writer_is_refused(tmp_path):
    with closing(BooksFile(tmp_path, print)), pytest.raises(BooksError, match="in use"):
        append(tmp_path)


def test_daily_file_has_one_row_per_entry_of_the_date(tmp_path):
    append(tmp_path, SALE, REFUND)
    out = tmp_path / "daily.csv"
    assert write_daily_file(tmp_path, out) == 2
    assert write_daily_file(tmp_path, out, 20261123) == 1
    assert out.read_text().splitlines() == [
        "rrn,original_rrn,type,amount,response_code,approval_code,merchant,terminal,"
        "business_date,processed_at",
        "00000001A001,,SALE,1200,00,000001,M1,T1,20261123,2026-11-23T10:04:05.678+09:00",
    ]


def test_missing_books_give_an_error_and_no_daily_file(tmp_path):
    with pytest.raises(BooksError, match=BOOKS_FILE):
        write_daily_file(tmp_path, tmp_path / "daily.csv")
    assert not list(tmp_path.iterdir())
