"""What libraries return as a number or a name is accepted, and a refusal shows what is wrong."""

from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from deploy.inputs.values import InputError
from loadtest.evidence.charges import SystemFile
from loadtest.own_system.books import jobs
from loadtest.own_system.books.account_calls import read_totals
from loadtest.own_system.books.bookkeeper import Bookkeeper, Pace
from loadtest.own_system.books.rows import to_minor_units
from loadtest.own_system.sending.loader import UserCodeFailed
from loadtest.own_system.sending.preparations import encode
from tests.loadtest.own_system.shop import PREFIX

PATH = Path("shop.py")


def totals(returned):
    return read_totals(SimpleNamespace(ask=lambda method: returned), PATH)


@pytest.mark.parametrize("kind", [np.int64, np.uint16, np.float32, Decimal, Fraction, float])
def test_whole_number_of_any_type_becomes_an_int(kind):
    amount = to_minor_units(kind(1999))
    assert (amount, type(amount)) == (1999, int)


def test_dollars_times_100_keep_every_cent():
    cents = range(-20_000, 20_000)
    assert [to_minor_units(each / 100 * 100) for each in cents] == list(cents)


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (Decimal("12.34"), "is 12.34;"),
        (np.float64(1998.5), "is 1998.5;"),
        (np.bool_(True), "type bool"),
        ("hunter2", "is a value of type str;"),
        (None, "coalesce"),
    ],
)
def test_total_that_is_refused_is_shown_only_if_it_is_a_number(value, words):
    with pytest.raises(InputError, match=words):
        totals({"merchant": value})


def test_name_of_a_total_may_have_a_wide_space_but_no_line_break():
    assert totals({"加盟店\u3000残高": 1}) == {"加盟店\u3000残高": 1}
    for name in ("a\nb", "a\u2028b"):
        with pytest.raises(InputError, match="one line"):
            totals({name: 1})


def test_result_of_prepare_is_limited_to_a_megabyte():
    assert encode(PATH, bytes(900_000))
    with pytest.raises(InputError, match="the limit is 1,000,000"):
        encode(PATH, bytes(1_000_000))


@pytest.mark.usefixtures("in_process")
def test_rows_of_other_payments_are_limited(shop, monkeypatch):
    path = shop.write("def charges(self, prefix): return [(f'old-{n}', 1) for n in range(5)]")
    job = jobs.ListCharges(str(path), "", PREFIX, str(shop.folder / "out"), 10)
    monkeypatch.setattr(jobs, "_MAX_STRANGERS", 5)
    assert jobs._do(job).ignored == 5
    monkeypatch.setattr(jobs, "_MAX_STRANGERS", 4)
    with pytest.raises(InputError, match="over 4 rows of other payments"):
        jobs._do(job)


def test_balance_that_raises_for_a_new_account_names_reply(monkeypatch):
    def run(job, within_s):
        if isinstance(job, jobs.OpenAccounts):
            return SimpleNamespace(accounts=job.accounts)
        raise UserCodeFailed("shop.py:9: balance raised KeyError")

    monkeypatch.setattr(jobs, "run", run)
    times = {"timeout_s": 1, "settle_s": 0, "recover_s": 0}
    file = SystemFile(
        name="", path="", sha256="", on_unknown="retry", can_list=True, has_accounts=True, **times
    )
    with pytest.raises(InputError, match=r"KeyError; .* open_account return Reply"):
        Bookkeeper(file).try_out(lambda: None, Pace(0, 0))
