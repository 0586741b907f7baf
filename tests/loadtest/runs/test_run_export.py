"""Reading one run from a node costs what the run has written, and hides no fault of that run."""

from collections import Counter
from contextlib import nullcontext
from itertools import islice
from types import SimpleNamespace

import grpc
import pytest
from msgspec.structs import replace

from deploy.clusters.node_client import ControlError
from loadtest.checkers import Verdict, run_checkers
from loadtest.client.history import gathered
from loadtest.evidence import bundle
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.scope import RunScope
from loadtest.runs import exports, run_export
from loadtest.runs.exports import ExportOutdated
from loadtest.runs.run_export import RunExport
from loadtest.runs.run_rows import RunKeys, RunRows
from node.ledger.forward import (
    AccountForward,
    ClosingsForward,
    PeriodForward,
    account_forward_key,
    closings_key,
    period_key,
)
from node.ledger.horizon import HORIZON_KEY, Horizon
from node.ledger.tables import (
    DELETED,
    Account,
    MemoryStorage,
    ServiceTotal,
    Table,
    decode_account,
    decode_record,
    encode,
    encode_record,
)
from node.storage.export import export_lines
from node.storage.schema import Meta
from node.storage.snapshot import FrozenLedger
from tests.loadtest import sample_evidence
from tests.loadtest.evidence.test_scope import trade

PAGE = 7


def read_page(rows, table, after, end):
    return dict(islice((row for row in rows.scan(table) if after < row[0] < end), PAGE))


class Node:
    """The `Control` of a replica, which counts the calls that it serves and what they return."""

    def __init__(self, name, sample, *, is_old=False, prune_index=0):
        self.endpoint = self  # from which a second connection is opened
        self.name, self.is_old, self.prune_index = name, is_old, prune_index
        self.rows, self.entries = MemoryStorage(sample.storage), sample.entries
        self.work = Counter()

    def status(self, timeout_s):
        index = len(self.entries)
        ids = {"node": self.name, "disk_id": "disk", "cluster_id": "c", "role": "follower"}
        return SimpleNamespace(
            **ids, applied_index=index, commit_index=index, prune_index=self.prune_index
        )

    def read_range(self, table, after, end):
        if self.is_old and table in (Table.BALANCE, Table.DECISION):
            raise ControlError(self.name, grpc.StatusCode.FAILED_PRECONDITION, "another table")
        page = read_page(self.rows, table, after, end)
        self.work.update(calls=1, rows=len(page))
        return page

    def read_log(self, after=None):
        after = after or self.entries[-1]
        if after.index < self.prune_index or self.entries[after.index - 1].hash != after.hash:
            raise ControlError(self.name, grpc.StatusCode.OUT_OF_RANGE, "pruned")
        entries = self.entries[after.index - 1 :][:PAGE]
        self.work.update(calls=1, entries=len(entries))
        return entries

    def export(self, timeout_s):
        meta = Meta("disk", cluster_id="c", prune_index=self.prune_index)
        log = self.entries[self.prune_index :]
        view = FrozenLedger(meta, self.entries[-1], self.rows, lambda: iter(log), lambda: None)
        for line in export_lines(view, self.name):
            self.work.update(lines=1)
            yield line


@pytest.fixture(autouse=True)
def connect_directly(monkeypatch):
    for module in (exports, run_export):
        monkeypatch.setattr(module, "Control", nullcontext)


class Run:
    """Other terminals send `earlier` requests each before the run, and some during it."""

    def __init__(self, earlier=20):
        self.sample = sample = sample_evidence.generate_evidence(terminals=2, actions=earlier)
        self.start = sample.entries[-1]
        trade(sample, "OTHER", 10)
        sample.history = []
        trade(sample, "RUN", 80)
        self.history, end = gathered(sample.history), len(sample.entries)
        self.scope = RunScope.of(self.history, self.start.index, end)
        self.export = RunExport(RunKeys.of(self.history), self.start, end)

    def read(self, node):
        return bundle.to_ledger(self.scope.filter(self.export.read(node)), [node.name], node.name)

    def check(self, *nodes, missing=()):
        evidence = Evidence(self.history, tuple(map(self.read, nodes)), (), missing)
        return {each.checker: each for each in run_checkers(evidence)}

    def list_not_passed(self, *nodes):
        return {name for name, e in self.check(*nodes).items() if e.verdict is not Verdict.PASS}


@pytest.fixture(scope="module")
def run():
    return Run()


@pytest.mark.parametrize("is_old", [False, True])
def test_work_is_the_same_on_a_small_and_on_a_large_ledger(run, is_old):
    large = Run(earlier=400)
    nodes = [Node("a1", each.sample, is_old=is_old) for each in (run, large)]
    records = run.read(nodes[0]).records
    large.read(nodes[1])
    assert len(large.sample.entries) > 5 * len(run.sample.entries)
    for unit in ("calls", "entries"):
        assert nodes[0].work[unit] == nodes[1].work[unit]
    for node in nodes:  # a page may bring along other clients' accounts
        assert len(records) <= node.work["rows"] < 2 * len(records)


@pytest.mark.parametrize("pruned_entries", [None, 30])
def test_run_has_the_rows_and_entries_of_a_whole_export(run, pruned_entries):
    prune_index = run.start.index + pruned_entries if pruned_entries else 0
    node = Node("a1", run.sample, prune_index=prune_index)
    ledger = run.read(node)
    assert node.work["lines"] <= len(ledger.entries) + 2
    whole = bundle.to_ledger(run.scope.filter(node.export(1)), ["a1"], "a1")
    assert ledger.meta == replace(whole.meta, is_read_by_key=True)
    for name in ("entries", "records", "balances", "totals"):
        assert getattr(ledger, name) == getattr(whole, name) != (), name


def test_sound_replicas_of_both_releases_pass_and_the_result_names_the_older(run):
    nodes = Node("a1", run.sample), Node("a2", run.sample, is_old=True)
    assert run.list_not_passed(*nodes) == set()
    assert "on a2," in run.check(*nodes)["conservation"].notes[0]


def test_only_copy_passes_unless_another_in_sync_replica_is_missing(run):
    node = Node("a1", run.sample)
    assert run.list_not_passed(node) == set()
    assert run.check(node, missing=("a2/disk",))["divergence"].verdict is Verdict.UNKNOWN


def find_sale(node):
    records = (decode_record(row) for key, row in node.rows.scan(Table.RECORD) if "TRUN" in key)
    return next(each for each in records if each.captured_minor)


def lose(node):
    node.rows.put(Table.RECORD, [(find_sale(node).receipt.key, DELETED)])


def double(node):
    sale = find_sale(node)
    terminal, date, _, kind = sale.receipt.key.split(".")
    copy = replace(sale, receipt=replace(sale.receipt, key=f"{terminal}.{date}.999999.{kind}"))
    node.rows.put(Table.RECORD, [(copy.receipt.key, encode_record(copy))])


def change_amount(node):
    sale = find_sale(node)
    node.rows.put(Table.RECORD, [(sale.receipt.key, encode_record(replace(sale, amount_minor=1)))])


def fork_log(node):
    node.entries = [replace(each, hash=each.hash[::-1]) for each in node.entries]


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    ("damage", "checker"),
    [
        (lose, "lost_approval"),
        (double, "double_effect"),
        (change_amount, "conservation"),
        (fork_log, "divergence"),
    ],
)
def test_damage_to_one_replica_is_found(run, damage, checker, is_old):
    nodes = [Node(name, run.sample, is_old=is_old) for name in ("a1", "a2")]
    damage(nodes[1])
    findings = run.check(*nodes)
    assert findings[checker].verdict is findings["divergence"].verdict is Verdict.FAIL


def test_wrong_stored_balance_is_found(run):
    nodes = [Node(name, run.sample) for name in ("a1", "a2")]
    key = next(each.key for each in run.read(nodes[1]).balances if each.amount_minor)
    account = decode_account(nodes[1].rows.get(Table.BALANCE, [key])[key])
    nodes[1].rows.put(Table.BALANCE, [(key, encode(Account(account.balance_minor + 1)))])
    assert run.list_not_passed(*nodes) == {"conservation", "divergence"}


def test_old_records_that_are_deleted_between_two_reads_are_no_divergence(run):
    nodes = [Node(name, run.sample) for name in ("a1", "a2")]
    nodes[1].rows.put(Table.HORIZON, [(HORIZON_KEY, encode(Horizon(20200101, removed=5)))])
    assert run.list_not_passed(*nodes) == set()


def test_sums_of_deleted_records_are_read_for_the_runs_terminals_and_accounts():
    total, rows = ServiceTotal(1, 1, 100, 0, 0), MemoryStorage()
    forward = {account_forward_key("3:own"): AccountForward("3:own", Account(5))}
    for terminal in ("T1", "U1"):
        forward[closings_key(terminal, 1)] = ClosingsForward(terminal, 1, total)
        forward[period_key((terminal, 1, 2))] = PeriodForward(terminal, 2, total)
    rows.put(Table.FORWARD, [(key, encode(row)) for key, row in forward.items()])
    rows.put(Table.HORIZON, [(HORIZON_KEY, encode(Horizon(20200101, removed=5)))])
    own = RunRows(lambda *bounds: read_page(rows, *bounds), RunKeys(["T1"], ["3:own"] * 300))
    assert [key for key, _ in own.scan(Table.FORWARD)] == sorted(
        key for key in forward if "U1" not in key
    )


@pytest.mark.parametrize(("tag", "is_outdated"), [("LATER", False), ("RUN", True)])
def test_only_a_payment_of_the_run_outdates_its_export(tag, is_outdated):
    run = Run()
    lines = run.scope.filter(run.export.read(Node("a1", run.sample)))
    next(lines)
    trade(run.sample, tag, 90)
    with pytest.raises(ExportOutdated) if is_outdated else nullcontext():
        assert '"end"' in list(lines)[-1]


@pytest.mark.parametrize(("failures", "files"), [(2, 1), (3, 0)])
def test_outdated_export_is_read_again_a_few_times(tmp_path, failures, files):
    attempts = iter(range(9))

    def read(control):
        yield "row"
        if next(attempts) < failures:
            raise ExportOutdated

    errors = exports.export_ledgers(tmp_path, {"a1": None}, read=read)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["row\n"] * files
    assert len(errors) == 1 - files
