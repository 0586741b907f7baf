"""The checkers examine one of several equal replicas, and still judge every replica."""

import shutil
from dataclasses import replace

import msgspec
import pytest

from loadtest.checkers import Verdict, checkers, run_checker
from loadtest.client import history_file
from loadtest.client.request import Type
from loadtest.evidence import bundle
from loadtest.evidence.ledger import (
    APPROVED,
    Decision,
    Forward,
    Horizon,
    OutboxMessage,
    group_equal,
)
from tests.loadtest.sample_acquirers import generate_acquired_sample
from tests.loadtest.sample_evidence import NODES, generate_evidence, rewrite

NAMING_CHECKERS = ["conservation", "double_effect", "lost_approval"]
LAST = NODES[-1]


@pytest.fixture(scope="module")
def generated(tmp_path_factory):
    return generate_evidence(seed=9, actions=200).write(tmp_path_factory.mktemp("equal"))


@pytest.fixture
def folder(generated, tmp_path):
    return shutil.copytree(generated, tmp_path / "evidence")


@pytest.fixture(params=["in memory", "on disk"])
def read(request):
    if request.param == "in memory":
        return bundle.read
    return lambda folder: bundle.scan(folder, history_file.scan(folder))


@pytest.fixture(scope="module")
def acquired(tmp_path_factory):
    return generate_acquired_sample().evidence(tmp_path_factory.mktemp("acquired"))


def find(checker, evidence):
    return run_checker(checkers()[checker], evidence)


def list_groups(evidence):
    return [[ledger.name for ledger in group] for group in group_equal(evidence.ledgers)]


def find_sale(records):
    return next(each for each in records if (each.type, each.outcome) == (Type.SALE, APPROVED))


def lose_sale(folder, nodes):
    key = find_sale(bundle.read_ledger(folder / "ledger-a1.ndjson", NODES).records).key
    for node in nodes:
        rewrite(
            folder / f"ledger-{node}.ndjson",
            lambda line: None if line["kind"] == "record" and line["key"] == key else line,
        )


def edit_last_export(folder, kind, edit):
    """Replace the last replica's rows of one kind with what `edit` makes of their list."""
    path = folder / f"ledger-{LAST}.ndjson"
    *lines, end = map(msgspec.json.decode, path.read_bytes().splitlines())
    rows = [line for line in lines if line["kind"] == kind]
    lines = [line for line in lines if line["kind"] != kind] + edit(rows)
    path.write_bytes(msgspec.json.Encoder().encode_lines([*lines, end | {"lines": len(lines)}]))


def list_problems_of(node, finding):
    """Return the problems that name a replica, without that name."""
    return [each.replace(f"{node}: ", "") for each in finding.problems if f"{node}: " in each]


def with_undelivered_message(evidence, nodes):
    sale = find_sale(each for each in evidence.ledgers[0].records if each.acquirer)
    reversal = OutboxMessage(
        key=sale.key,
        fingerprint=sale.fingerprint,
        terminal=sale.terminal,
        type=Type.REVERSAL,
        amount_minor=sale.amount_minor,
        acquirer=sale.acquirer,
        rrn="999999999999",
        original_rrn=sale.rrn,
    )
    ledgers = tuple(
        replace(each, outbox=(reversal,)) if each.name in nodes else each
        for each in evidence.ledgers
    )
    return replace(evidence, ledgers=ledgers)


def test_healthy_replicas_form_one_group(generated, read):
    assert list_groups(read(generated)) == [list(NODES)]


def test_same_rows_in_other_bytes_are_equal(folder, read):
    edit_last_export(folder, "record", lambda rows: [dict(reversed(row.items())) for row in rows])
    assert list_groups(read(folder)) == [list(NODES)]


@pytest.mark.parametrize("kind", ["entry", "record", "balance", "total", "closing"])
@pytest.mark.parametrize(
    "edit",
    [
        lambda rows: rows[:-1],
        lambda rows: [*rows, rows[-1]],
        lambda rows: [*rows[:-1], rows[0]],
        lambda rows: [*rows[:-2], rows[-1], rows[-2]],
        lambda rows: [],
    ],
    ids=["prefix", "longer", "other last row", "other order", "empty"],
)
def test_export_on_disk_with_other_rows_is_not_grouped(folder, kind, edit):
    edit_last_export(folder, kind, edit)
    evidence = bundle.scan(folder, history_file.read([]))
    assert list_groups(evidence) == [["a1", "a2"], [LAST]]
    assert not evidence.ledgers[0].equals_export(evidence.ledgers[-1])


@pytest.mark.parametrize(
    "change",
    [
        {"in_sync": False},
        {"horizon": Horizon(removed=1)},
        {"forward": (Forward(of="account", service=4),)},
        {"decisions": (Decision("dismiss", "T1", "1", 0, "sato", "test"),)},
    ],
    ids=["in sync", "horizon", "forward", "decisions"],
)
def test_replica_that_differs_outside_the_large_tables_is_not_grouped(generated, change):
    healthy = bundle.read_ledger(generated / "ledger-a1.ndjson", NODES)
    assert len(group_equal([healthy, replace(healthy, **change)])) == 2


@pytest.mark.parametrize("checker", NAMING_CHECKERS)
def test_fault_in_all_replicas_is_named_on_each_and_counted_once(folder, read, checker):
    lose_sale(folder, NODES)
    evidence = read(folder)
    found = find(checker, evidence)
    alone = find(checker, replace(evidence, ledgers=evidence.ledgers[:1]))
    assert (found.verdict, found.affected) == (Verdict.FAIL, alone.affected)
    assert len(found.problems) == len(NODES) * len(alone.problems)
    for node in NODES:
        assert list_problems_of(node, found) == list_problems_of("a1", alone)


@pytest.mark.parametrize("checker", NAMING_CHECKERS)
def test_fault_in_only_the_last_replica_is_named_only_there(folder, read, checker):
    lose_sale(folder, [LAST])
    found = find(checker, read(folder))
    assert found.verdict is Verdict.FAIL
    assert len(list_problems_of(LAST, found)) == len(found.problems)


@pytest.mark.parametrize("checker", ["conservation", "double_effect"])
def test_records_of_every_replica_count_as_looked_at(folder, checker):
    lose_sale(folder, [LAST])
    evidence = bundle.read(folder)
    assert find(checker, evidence).looked_at == sum(len(each.records) for each in evidence.ledgers)


def test_recent_rows_of_a_replica_that_differs_are_still_compared(folder, read):
    lose_sale(folder, [LAST])
    for node in NODES:
        rewrite(
            folder / f"ledger-{node}.ndjson",
            lambda line: line | {"is_read_by_key": True} if line["kind"] == "meta" else line,
        )
    found = find("divergence", read(folder))
    assert len(found.problems) == 2
    assert all("records differ" in each and f"{LAST} has []" in each for each in found.problems)


@pytest.mark.parametrize("nodes", [NODES, [LAST]], ids=["all", "last"])
def test_discrepancy_with_an_acquirer_is_reported_once(acquired, nodes):
    """This checker names the payment, and no replica."""
    found = find("acquirer_books", with_undelivered_message(acquired, nodes))
    assert (found.verdict, found.affected, len(found.problems)) == (Verdict.FAIL, 1, 1)


def test_acquirer_that_only_the_last_replica_names_is_listed(folder, read):
    edit_last_export(folder, "record", lambda rows: [*rows[:-1], rows[-1] | {"acquirer": "other"}])
    assert [each.name for each in read(folder).acquirers] == ["other"]
