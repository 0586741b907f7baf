"""Programs written against the first release's modules still run."""

import importlib
from unittest.mock import Mock, call

import pytest
from loadtest.checkers.evidence import Evidence
from loadtest.checkers.finding import ask_all, compose
from loadtest.checkers.panel import PANEL

from deploy.cli.options import cluster_of
from deploy.topology import find
from loadtest import evidence
from loadtest.compat.modules import REPLACED
from loadtest.load import mix_file
from tests.compatibility.releases import FIRST, unpack


def test_deprecated_functions_still_read_check_and_seal_drill_results(tmp_path):
    """The old Python API still loads a drill's result files, checks them and checksums them."""
    found = evidence.read(unpack(FIRST, "evidence", tmp_path))
    assert isinstance(found, Evidence)
    findings = ask_all(PANEL, found)
    assert (findings[0].checker, findings[0].looked_at) == ("lost_approval", 236)
    assert compose(findings) == "pass"

    (tmp_path / "notes.txt").touch()
    assert evidence.altered(tmp_path) == ["notes.txt"]
    evidence.seal(tmp_path, name="n", command="c", started_at="", seed=1, versions={})
    assert evidence.altered(tmp_path) == []


def test_deprecated_pause_node_and_resume_node_forward_to_pause_and_resume():
    cluster = cluster_of(find("one-site-3node"))
    cluster.pause, cluster.resume = Mock(), Mock()
    for node in cluster.terminal_endpoints():
        cluster.pause_node(node)
    cluster.resume_node("a2")
    assert cluster.pause.call_args_list == [call(["a1"]), call(["a2"]), call(["a3"])]
    assert cluster.resume.call_args_list == [call(["a2"])]


@pytest.mark.parametrize(("old", "new"), REPLACED.items())
def test_importing_a_removed_module_names_its_replacement(old, new):
    assert importlib.util.find_spec(new)
    with pytest.raises(ImportError, match=f"use {new}"):
        importlib.import_module(old)


def test_csv_load_helpers_are_still_available_from_their_released_modules():
    assert mix_file.CSV_SUFFIXES == (".csv", ".tsv", ".txt")


def test_deprecated_method_named_counting_still_returns_the_in_sync_ledgers(tmp_path):
    """The old method `counting()` of drill evidence still lists the in-sync replicas' ledgers."""
    found = evidence.read(unpack(FIRST, "evidence", tmp_path))
    assert found.counting() == tuple(ledger for ledger in found.ledgers if ledger.in_sync)
