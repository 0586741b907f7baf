"""The checkers on a ledger whose old records have been deleted, with and without the archive."""

from dataclasses import replace
from datetime import UTC, datetime

import msgspec
import pytest

from loadtest.checkers import Verdict, acquirer_books, conservation, double_effect, run_checkers
from loadtest.client.history import Result, gathered
from loadtest.client.request import Type
from loadtest.evidence import bundle
from loadtest.evidence.books import AcquirerBooks, BookEntry
from loadtest.evidence.ledger import APPROVED, Archive, Command
from loadtest.evidence.scope import RunScope
from loadtest.load.traffic import TrafficGenerator
from node.ledger.horizon import Calendar, add_days, read_horizon
from node.ledger.retention import Order, order_command
from node.ledger.tables import MemoryStorage
from tests.loadtest.sample_evidence import NODES, SampleEvidence, generate_evidence, submit
from tests.node.ledger.retained_days import plan_for

OLD_DATE, START_MS = 20261123, 1_700_000_000_000
edit = msgspec.structs.replace


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return the evidence of an old and a recent run, and of the recent one alone in two ways."""
    sample = generate_evidence(
        seed=3, terminals=2, actions=300, into=SampleEvidence(MemoryStorage(), [], [], [])
    )
    before = bundle.read(sample.write(tmp_path_factory.mktemp("before"))).ledgers[0]
    start_index, old_lines = len(sample.entries), len(sample.history)
    calendar = Calendar(add_days(OLD_DATE, 2), START_MS + start_index, 1_000_000)
    # The calendar puts all of the old run on the date before, so keep no earlier date than that.
    sample.commit(order_command(Order(1, add_days(OLD_DATE, 1), edit(calendar, day_ms=1))))
    for step in plan_for(sample.storage, read_horizon(sample.storage), START_MS)[0]:
        sample.commit(order_command(Order(groups=step.groups)))
    terminal = TrafficGenerator(seed=1, number=0, tag="NEW", business_date=calendar.first)
    for turn in range(1_000, 1_060):
        action = terminal.next()
        submit(sample, action.request, turn, again=action.again)
    folder = sample.write(tmp_path_factory.mktemp("after"))
    both, recent = bundle.read(folder), gathered(sample.history[old_lines:])
    after = both.ledgers[0]
    archive = Archive(
        tuple(set(before.records) - set(after.records)),
        tuple(set(before.closings) - set(after.closings)),
    )
    scope = RunScope.of(recent, start_index, len(sample.entries))
    exports = {n: (folder / f"ledger-{n}.ndjson").read_text().splitlines() for n in NODES}
    scoped = tuple(bundle.to_ledger(scope.filter(exports[n]), NODES, n) for n in NODES)
    return {
        "archive": replace(both, archive=archive),
        "no archive": both,
        "recent": replace(both, history=recent),
        "scoped": replace(both, history=recent, ledgers=scoped),
    }


def not_passed(evidence):
    return {f.checker: f.verdict for f in run_checkers(evidence) if f.verdict is not Verdict.PASS}


def change_ledgers(evidence, **changes):
    return replace(evidence, ledgers=tuple(replace(each, **changes) for each in evidence.ledgers))


@pytest.mark.parametrize("name", ["archive", "recent", "scoped"])
def test_run_passes_if_its_payments_are_recent_or_archived(runs, name):
    assert runs[name].ledgers[0].horizon.removed > 100
    assert not_passed(runs[name]) == {}


def test_deleted_payments_are_unknown_without_the_archive(runs):
    assert not_passed(runs["no archive"]) == {"lost_approval": Verdict.UNKNOWN}


@pytest.mark.parametrize("name", ["archive", "no archive", "recent", "scoped"])
def test_lost_recent_payment_is_detected(runs, name):
    records = runs[name].ledgers[0].records
    lost = max(records, key=lambda record: record.index)
    evidence = change_ledgers(runs[name], records=tuple(r for r in records if r is not lost))
    assert not_passed(evidence)["lost_approval"] is Verdict.FAIL


def test_payment_missing_from_the_archive_is_lost(runs):
    archive = runs["archive"].archive
    evidence = replace(runs["archive"], archive=replace(archive, records=archive.records[1:]))
    assert not_passed(evidence).keys() >= {"lost_approval", "conservation"}


def test_outdated_version_in_the_archive_is_detected(runs):
    archive = runs["archive"].archive
    records = tuple(edit(each, refunded_minor=0) for each in archive.records)
    evidence = replace(runs["archive"], archive=replace(archive, records=records))
    assert not_passed(evidence) == {"conservation": Verdict.FAIL}


@pytest.mark.parametrize("is_set_back", [False, True])
def test_reported_balance_is_checked_unless_the_time_was_then_set_back(runs, is_set_back):
    """Deleted records can then be later in the log than a record with a recent time."""
    *records, last = sorted(runs["recent"].ledgers[0].records, key=lambda each: each.index)
    at = max(at for at, each in enumerate(records) if each.balance_minor)
    records[at] = edit(records[at], balance_minor=1)
    records.append(edit(last, settled_at_ms=0) if is_set_back else last)
    result = conservation.check(change_ledgers(runs["recent"], records=tuple(records)))
    assert bool(result.problems) != is_set_back


def test_key_executed_again_after_its_deletion_is_detected(runs):
    evidence = runs["archive"]
    again = edit(evidence.archive.records[0], index=evidence.ledgers[0].meta.index)
    evidence = change_ledgers(evidence, records=(*evidence.ledgers[0].records, again))
    assert not_passed(evidence)["double_effect"] is Verdict.FAIL


@pytest.mark.parametrize(
    ("name", "of"), [("recent", "account"), ("recent", "period"), ("archive", "closings")]
)
def test_wrong_brought_forward_row_is_detected(runs, name, of):
    forward = runs[name].ledgers[0].forward
    forward = tuple(
        edit(row, count=999, amount_minor=1) if row.of == of else row for row in forward
    )
    assert not_passed(change_ledgers(runs[name], forward=forward)) == {"conservation": Verdict.FAIL}


@pytest.mark.parametrize(
    ("result", "expected"), [(Result.UNKNOWN, {}), (Result.REFUSED, {"wrong_replay": Verdict.FAIL})]
)
def test_retry_of_an_archived_charge_may_be_unknown_but_not_refused(runs, result, expected):
    evidence = runs["archive"]
    key = next(each.key for each in evidence.archive.records if each.outcome == APPROVED)
    first = next(line for line in evidence.history.heard if line.key == key)
    retry = edit(first, ask="late", result=result, reply=None, sent_ms=9e3, heard_ms=9e3)
    history = replace(evidence.history, heard=(*evidence.history.heard, retry))
    assert not_passed(replace(evidence, history=history)) == expected


def test_replicas_that_have_deleted_different_amounts_agree_on_a_finished_run(runs):
    evidence = runs["archive"]
    ahead = replace(evidence.ledgers[0], meta=edit(evidence.ledgers[0].meta, run_end_index=1))
    behind = replace(
        ahead.restore(evidence.archive),
        meta=edit(ahead.meta, index=ahead.meta.index - 1, chain_hash=ahead.entries[-2].hash),
        entries=ahead.entries[:-1],
    )
    assert "divergence" not in not_passed(replace(evidence, ledgers=(ahead, behind)))


@pytest.mark.parametrize(("offset_ms", "expected"), [(-1_000, []), (1_000, ["ABC"])])
def test_charge_without_a_record_is_reported_unless_it_may_be_archived(runs, offset_ms, expected):
    ledger, history = runs["recent"].ledgers[0], gathered([])
    at = datetime.fromtimestamp((ledger.horizon.start_ms + offset_ms) / 1000, UTC)
    books = AcquirerBooks("bank", (), entries=(BookEntry("ABC", "", "SALE", 5, "00", "", "", at),))
    assert [each.rrn for each in acquirer_books.compare_books([books], ledger, history)] == expected


@pytest.mark.parametrize(
    ("date", "sale", "reversal", "is_reported"),
    [
        pytest.param(OLD_DATE, {"index": 15}, {}, False, id="sale was pending"),
        pytest.param(OLD_DATE, {"index": 10}, {}, False, id="sale in the first attempt's entry"),
        pytest.param(OLD_DATE, {"index": 20}, {}, False, id="sale in the retry's entry"),
        pytest.param(OLD_DATE, {"index": 25}, {"index": 30}, False, id="refused twice"),
        pytest.param(OLD_DATE, None, {"amount_minor": 0}, False, id="declined sale was deleted"),
        pytest.param(OLD_DATE, {"index": 9}, {}, True, id="sale was already recorded"),
        pytest.param(OLD_DATE, {"index": 21}, {}, True, id="sale was still pending"),
        pytest.param(OLD_DATE, {"index": 15}, {"index": 30}, True, id="a retry was skipped"),
        pytest.param(OLD_DATE, {"index": 15}, {"index": 19}, True, id="at no attempt"),
        pytest.param(OLD_DATE, {"index": 20, "type": 0}, {}, True, id="tombstone"),
        pytest.param(OLD_DATE, None, {}, True, id="no sale"),
        pytest.param(OLD_DATE, {"index": 15}, {"type": Type.VOID}, True, id="void"),
        pytest.param(20300101, {"index": 15}, {}, True, id="recent"),
    ],
)
def test_only_an_old_reversal_of_a_pending_payment_may_take_effect_at_its_retry(
    runs, date, sale, reversal, is_reported
):
    """The reversal is logged at 10, 20 and 30, and by default recorded at 20 (A2)."""
    ledger = runs["archive"].ledgers[0]
    original = edit(ledger.records[0], key=f"T1.{date}.000001.0200", type=Type.SALE)
    record = edit(original, key=f"T1.{date}.000002.0400", original_key=original.key, index=20)
    record = edit(edit(record, type=Type.REVERSAL, outcome=APPROVED, amount_minor=5), **reversal)
    ledger = replace(ledger, records=(edit(original, **sale), record) if sale else (record,))
    command = Command(**{name: getattr(record, name) for name in Command.__struct_fields__})
    logged = [(index, command) for index in (10, 20, 30)]
    assert any(double_effect._compare_with_log(ledger, [record], logged, set())) == is_reported
