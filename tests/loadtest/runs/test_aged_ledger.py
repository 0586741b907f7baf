"""The cached ledger of drills with `settled`, and the evidence that is taken from its copies."""

import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from deploy.cli.lab import clean
from deploy.clusters import ClusterError
from loadtest.evidence.bundle import read_ledger
from loadtest.runs import aged_ledger, preload
from loadtest.runs.aged_ledger import export_and_audit, prepare
from loadtest.stress.closed_loop import preloaded_terminal
from node.ledger.tables import Table
from node.storage import schema
from tests.deploy.small import two_sites

RECORDS = schema.TABLE_NUMBER[Table.RECORD]
FIRST = f"tab = {RECORDS} AND key = '{preload.sale(0).key}'"


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    for module in ("loadtest.runs.aged_ledger", "deploy.cli.lab"):
        monkeypatch.setattr(f"{module}.AGED_LEDGERS", tmp_path / "aged")
    monkeypatch.setattr("deploy.cli.lab.RUNS", tmp_path / "runs")
    return SimpleNamespace(topology=two_sites(), root=tmp_path)


def built(cluster, payments):
    """Prepare a ledger, and return whether it had to be built."""
    messages = []
    prepare(cluster, payments, messages.append)
    return any("building" in each for each in messages)


def test_a_ledger_is_built_once_per_size_and_format_until_lab_clean(cluster, monkeypatch):
    assert [built(cluster, payments) for payments in (30, 30, 31)] == [True, False, True]
    monkeypatch.setattr(schema, "FORMAT_VERSION", schema.FORMAT_VERSION + 1)
    assert [built(cluster, 30), built(cluster, 30)] == [True, False]
    assert CliRunner().invoke(clean).exit_code == 0
    assert built(cluster, 30)


def test_a_ledger_that_does_not_fit_is_refused_before_it_is_built(cluster):
    with pytest.raises(ClusterError, match=r"needs [\d,.]+ GB .* are free"):
        prepare(cluster, 10**14, print)
    assert not aged_ledger.AGED_LEDGERS.exists()


def test_an_interrupted_build_leaves_no_ledger(cluster, monkeypatch):
    def interrupted(file, payments):
        file.write_text("half")
        raise KeyboardInterrupt

    monkeypatch.setattr(preload, "create", interrupted)
    with pytest.raises(KeyboardInterrupt):
        prepare(cluster, 30, print)
    assert [each.name for each in aged_ledger.AGED_LEDGERS.iterdir()] == ["lock"]


def test_a_damaged_cached_ledger_is_refused(cluster):
    file = prepare(cluster, 30, print).file
    file.write_bytes(file.read_bytes().replace(b"bench-card", b"bench-cart", 1))
    with pytest.raises(ClusterError, match="lab clean"):
        prepare(cluster, 30, print)


def test_evidence_leaves_out_the_preloaded_terminals_and_no_others(cluster, monkeypatch):
    # The overload step's terminals, such as the third here, have ids between the preloaded ones.
    terminals = [preloaded_terminal(0), "TDRILL0001", preloaded_terminal(0) + "abcde"]
    expected = prepare(cluster, 1, print).tally
    monkeypatch.setattr(preload, "preloaded_terminal", terminals.__getitem__)
    preload.create(cluster.root / "node.db", 3)
    audit = export_and_audit(cluster.root / "node.db", "a1", expected, cluster.root / "export")
    ledger = read_ledger(cluster.root / "export", ())
    assert (audit.problem, audit.records) == ("", 2)
    assert {each.terminal for each in (*ledger.records, *ledger.totals)} == set(terminals[1:])


@pytest.mark.parametrize(
    "change",
    [
        f"DELETE FROM ledger WHERE {FIRST}",
        f"UPDATE ledger SET crc = crc + 1 WHERE {FIRST}",
        f"INSERT INTO ledger SELECT tab, key || '1', value, 0 FROM ledger WHERE {FIRST}",
        f"DELETE FROM ledger WHERE tab = {schema.TABLE_NUMBER[Table.TOTAL]}",
    ],
    ids=["lost", "rewritten", "doubled", "totals lost"],
)
def test_a_change_of_the_preloaded_rows_is_an_audit_problem(cluster, change):
    aged = prepare(cluster, 30, print)
    file = shutil.copyfile(aged.file, cluster.root / "node.db")
    export = cluster.root / "export"
    assert export_and_audit(file, "a1", aged.tally, export).problem == ""
    with closing(schema.connect(file, None, 64)) as connection:
        connection.execute(change)
    assert "preloaded rows" in export_and_audit(file, "a1", aged.tally, export).problem
