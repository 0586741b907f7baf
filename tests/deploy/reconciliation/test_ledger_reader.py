"""Reading a part of the ledger gives the same reconciliation as reading all of it."""

import json
import random
from contextlib import closing
from functools import partial

import msgspec
import pytest

from deploy.inputs.values import InputError
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.ledger_reader import LedgerReader
from deploy.reconciliation.model import Category, Period
from deploy.reconciliation.references import parse_reference, read_as_number
from deploy.reconciliation.rrn_ranges import list_rrn_ranges
from kessai_wire.control_pb2 import ExportRequest
from kessai_wire.keys import business_date_of
from kessai_wire.services import ACQUIRED_SERVICES
from node.api import control
from node.engine import Unsupported
from node.ledger.commands import Type
from node.ledger.horizon import Calendar
from node.ledger.tables import decode_record
from node.storage import SnapshotFailed, selection
from node.storage.record_source import StoredRecords
from node.storage.selection import Selection
from tests.deploy.reconciliation import long_ledger
from tests.deploy.reconciliation.long_ledger import LongLedger, export_from, list_records
from tests.deploy.reconciliation.trading_day import save_as_excel
from tests.node.ledger.acquired_days import acquired_day
from tests.node.storage.test_views import Busy

MESSAGE_BYTES = 1000


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(selection, "PAGE_ROWS", 5)
    monkeypatch.setattr(selection, "PENDING_ROWS_MAX", long_ledger.PENDING_ROWS)


@pytest.fixture(params=["embedded", "postgres"])
def stored(request, tmp_path):
    if request.param == "embedded":
        return partial(long_ledger.in_store, folder=tmp_path / "a1")
    return partial(long_ledger.in_database, dsn=request.getfixturevalue("empty_database"))


def open_reader(source):
    def export(wanted):
        assert len(msgspec.json.encode(wanted)) < MESSAGE_BYTES
        return export_from(source, wanted)

    return closing(LedgerReader(export, MESSAGE_BYTES))


def reconcile(path, ledger, period, has_previous):
    """Return the summary and all findings, or the reason why there is no result."""
    with open_reconciliation(path) as opened:
        if has_previous:
            opened.read_previous(path.with_name("previous.csv"))
        try:
            summary = opened.compare(ledger, period, "", ["cards", "other"])
        except InputError as problem:
            return str(problem)
        return [each for kind in Category for each in opened.read_findings(kind)], summary


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(each, marks=pytest.mark.soak) for each in range(3, 40))]
)
@pytest.mark.matrix(sample=12)
def test_result_is_the_same_as_from_the_whole_export(stored, tmp_path, seed):
    ledger = LongLedger(seed)
    whole = ledger.export()
    path = tmp_path / "daily.csv"
    results = 0
    with stored(ledger) as source:
        while results < 5:
            period, text, previous = ledger.cut_file()
            has_previous = results % 2 == 1
            (tmp_path / "previous.csv").write_text(previous)
            path.write_text(text)
            expected = reconcile(path, whole, period, has_previous)
            with open_reader(source) as reader:
                assert reconcile(path, reader, period, has_previous) == expected, period
            results += not isinstance(expected, str)


@pytest.mark.soak(ci=True)
def test_day_and_an_old_rrn_are_found_without_reading_the_other_days(stored, monkeypatch):
    ledger = LongLedger(0, steps=1200)
    records = list_records(ledger.export())
    date = Calendar().date_at(ledger.now_ms - 20 * long_ledger.DAY_MS)
    start_ms = Calendar().start_of(date)
    old = next(each for each in records if each["type"] == Type.SALE and each["index"] > 200)
    wanted = Selection(
        has_messages=True,
        dates=[date],
        times=[(start_ms, start_ms + long_ledger.DAY_MS)],
        rrns=[old["rrn"]],
    )
    read = set()
    monkeypatch.setattr(selection, "PAGE_ROWS", 1)  # every flush ends between two pages
    with stored(ledger) as source:
        decoder = f"{type(source).__module__}.decode_record"
        monkeypatch.setattr(decoder, lambda row: read.add(row) or decode_record(row))
        found = {each["key"] for each in list_records(export_from(source, wanted))}
    of_date = {each["key"] for each in records if business_date_of(each["key"]) == date}
    assert found >= {old["key"], *of_date}
    assert len(found) < len(read) < len(records) / 3


def test_payments_during_a_read_are_flushed_and_left_out_and_do_not_cancel_it(tmp_path):
    busy = Busy(tmp_path, held_rows=2)
    earlier = busy.keys
    with closing(busy.store), open_reader(StoredRecords(busy.store)) as reader:
        lines = []
        for line in reader.read_period(Period(since_ms=0)):
            lines.append(line)
            busy.pay(2)
        assert busy.flushed > 4
    assert sorted(each["key"] for each in list_records(lines)) == sorted(earlier)


def test_search_fails_if_a_snapshot_renumbers_the_rows(tmp_path):
    busy = Busy(tmp_path)
    with closing(busy.store):
        pages = StoredRecords(busy.store).scan_merchant("NONE")
        next(pages)
        # Installing a snapshot builds the index again, which changes the schema as this does.
        busy.store._database.connection.execute("CREATE TABLE other (value)")
        with pytest.raises(SnapshotFailed, match="replaced by a snapshot"):
            next(pages)
        assert busy.store.horizon().date == 0, "the store has not halted"


@pytest.mark.parametrize("seed", range(3))
def test_payments_whose_records_are_all_of_the_period_need_no_search(seed):
    ledger = LongLedger(0, steps=0)
    for stamp_ms, commands in acquired_day(seed, 400):
        ledger.now_ms = stamp_ms
        ledger.apply(*commands)
    cards = [each for each in list_records(ledger.export()) if each["service"] in ACQUIRED_SERVICES]
    meta = {"kind": "meta", "index": ledger.index, "is_selection": True}

    def export(wanted):
        assert not wanted.local_follow_ups
        return map(json.dumps, [meta, *cards] if wanted.has_messages else [meta])

    with closing(LedgerReader(export, MESSAGE_BYTES)) as reader:
        assert list_records(reader.read_period(Period(since_ms=0))) == cards


@pytest.mark.parametrize("text", [b"{", b"\xff", b'{"rrns":["X"]}', b'{"of_a_later_release":1}'])
def test_node_refuses_a_selection_that_it_cannot_read(text):
    with pytest.raises(Unsupported, match="selection"):
        control._export(None, pytest.fail, ExportRequest(selection=text))


def test_node_that_ignores_the_selection_is_asked_once():
    whole = LongLedger(0, steps=20).export()
    replies = [whole]
    with closing(LedgerReader(lambda _: replies.pop(), MESSAGE_BYTES)) as reader:
        assert list(reader.read_period(Period((20261124,), merchants=("NONE",)))) == whole
        assert not list(reader.look_up(["00000000A000"], [(5.0, 5.0)]))


def test_ranges_of_a_spreadsheets_number_include_its_rrn():
    rng = random.Random(0)
    for _ in range(3000):
        rrn = "".join(rng.choices("000000000123456789E", k=12))
        if (number := read_as_number(rrn)) is not None:
            for span in filter(None, [(number, number), parse_reference(save_as_excel(rrn)).span]):
                assert any(first <= rrn <= last for first, last in list_rrn_ranges(*span)), rrn
    assert list(list_rrn_ranges(*parse_reference("9.99E+999").span)) == []
