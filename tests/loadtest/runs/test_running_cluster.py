"""`kessai load` checks a running cluster without reading its ledger, or refuses it beforehand."""

import datetime
import subprocess
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coordinator.tls.names import Role
from deploy.clusters import ClusterError
from deploy.clusters.directory import directory
from deploy.clusters.node_client import Control, leader_of
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.state import PROJECT
from deploy.topology import Endpoint, Topology, find
from loadtest.checkers import Verdict, run_checkers
from loadtest.client.request import JST, date_of
from loadtest.evidence import bundle
from loadtest.evidence.events import EventLog, Stopped
from loadtest.load.generator import Generator
from loadtest.load.plan import LoadPlan
from loadtest.runs import aged_ledger, collect
from node.postgres.snapshot import Snapshot
from tests.loadtest.load.test_load import load_command
from tests.loadtest.load.test_load_real import LIGHT, other_traffic, verified_load, write_topology
from tests.ports import free_port
from tests.waiting import until

pytestmark = pytest.mark.soak
EARLIER_PAYMENTS = 20_000


@contextmanager
def started(folder, topology):
    with opened(Kind.PROCESSES, topology, folder / "cluster") as cluster:
        cluster.start()
        write_topology(cluster, folder)
        yield cluster


def load_and_gather(cluster, folder, start):
    """Return the evidence of a short load, which must pass every checker."""
    today, history = date_of(datetime.datetime.now(JST)), str(folder / "history-load.ndjson")
    plan = LoadPlan("run", directory(cluster.topology), history, 30, 7, 1, "RUN", today, 4)
    with Generator(plan, folder, lambda second: None) as generator:
        generator.wait()
    log = EventLog()
    collect.gather(folder, cluster, log, 1, start)
    evidence = bundle.read(folder)
    assert [each for each in log.events if isinstance(each, Stopped)] == []
    assert {each.verdict for each in run_checkers(evidence)} == {Verdict.PASS}
    return evidence


def count_reads(monkeypatch):
    """Count the rows and log entries that are read, and forbid reading a whole ledger."""
    read = Counter()

    def count(owner, name):
        original = getattr(owner, name)

        def counting(*arguments):
            found = original(*arguments)
            read[name] += len(found)
            return found

        monkeypatch.setattr(owner, name, counting)

    for owner, name in ((Control, "read_range"), (Control, "read_log"), (Snapshot, "read_range")):
        count(owner, name)
    for owner, name in ((Control, "export"), (Control, "begin_audit"), (Snapshot, "scan")):
        monkeypatch.delattr(owner, name)
    return read


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", ["one-site-3node", "postgres-3node"])
def test_check_reads_about_as_many_rows_as_the_run_has_written(tmp_path, monkeypatch, name):
    monkeypatch.setattr(aged_ledger, "AGED_LEDGERS", tmp_path / "aged")
    with started(tmp_path, find(name)) as cluster:
        if not cluster.topology.postgres:  # which has only the other clients' payments
            aged_ledger.prepare(cluster, EARLIER_PAYMENTS, print).install()
        read = count_reads(monkeypatch)
        with other_traffic(cluster.topology, tmp_path):
            start = collect.attach(cluster)
            evidence = load_and_gather(cluster, tmp_path / "run", start)
        entries = leader_of(cluster.statuses()).applied_index - start.index
    records = sum(len(each.records) for each in evidence.ledgers)
    assert records <= read["read_range"] < 3 * records
    assert read["read_log"] < 3 * (2 * entries + 20)


@pytest.mark.parametrize(
    ("name", "down", "copies"),
    [
        ("one-site-3node", "follower", 2),
        ("renewed-3node", "site:b", 3),
        ("legacy-2node", "follower", 1),
    ],
)
def test_degraded_cluster_passes_beside_other_clients(tmp_path, name, down, copies):
    with started(tmp_path, find(name)) as cluster, other_traffic(cluster.topology, tmp_path):
        follower = min({"a1", "a2"} - {leader_of(cluster.statuses()).node})
        cluster.kill([follower if down == "follower" else down])
        code, result = verified_load(tmp_path, *LIGHT, "--duration=3")
    assert code == 0, (tmp_path / "stderr").read_text()
    assert len(bundle.read(Path(result["evidence"])).in_sync_ledgers()) == copies


@pytest.mark.parametrize("name", ["renewed-acquirers", "postgres-3node"])
def test_acquirers_books_and_database_servers_are_checked_without_a_follower(tmp_path, name):
    with started(tmp_path, find(name)) as cluster, other_traffic(cluster.topology, tmp_path):
        cluster.kill([min({"a1", "a2"} - {leader_of(cluster.statuses()).node})])
        evidence = load_and_gather(cluster, tmp_path / "run", collect.attach(cluster))
    assert any(each.entries for each in evidence.acquirers) == bool(cluster.topology.acquirers)


def test_run_whose_start_was_pruned_from_the_log_is_checked_with_the_rest(tmp_path):
    topology = find("one-site-3node")
    limits = replace(topology.limits, log_keep_entries=16, entries_in_memory=16)
    with started(tmp_path, replace(topology, limits=limits)) as cluster:
        start = collect.attach(cluster)
        with other_traffic(cluster.topology, tmp_path):
            until(
                lambda: all(e and e.prune_index > start.index for e in cluster.statuses().values())
            )
            evidence = load_and_gather(cluster, tmp_path / "run", start)
    assert all(each.meta.prune_index > start.index and each.entries for each in evidence.ledgers)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with started(tmp_path_factory.mktemp("running"), find("one-site-3node")) as cluster:
        yield cluster


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("obstacle", ["one port", "all ports", "certificate"])
def test_cluster_that_cannot_be_read_is_refused_with_the_cause(cluster, monkeypatch, obstacle):
    assert collect.attach(cluster).index > 0
    endpoints = cluster.topology.control_endpoints
    follower = min(endpoints.keys() - {leader_of(cluster.statuses()).node})
    closed = f"127.0.0.1:{free_port()}"
    for name, each in endpoints.items():
        if obstacle == "certificate":
            endpoints[name] = Endpoint(each.address, cluster.topology.credentials(Role.GATEWAY))
        elif obstacle == "all ports" or name == follower:
            endpoints[name] = Endpoint(closed, each.tls)
    monkeypatch.setattr(Topology, "control_endpoints", endpoints)
    monkeypatch.setattr(cluster, "_poll", None)
    monkeypatch.setattr(collect, "_STILL_S", 0)
    monkeypatch.setattr(collect, "_ATTACH_S", 0)
    cause = {"one port": f"{follower} is in sync", "all ports": closed}.get(obstacle, "operator")
    with pytest.raises(ClusterError, match=cause):
        collect.attach(cluster)


def test_load_without_the_operators_certificate_is_refused_before_any_payment(tmp_path):
    with started(tmp_path, find("one-site-3node")) as cluster:
        operator = Path(cluster.topology.certificate(Role.OPERATOR))
        away = operator.rename(tmp_path / "away")
        target = SimpleNamespace(topology=str(tmp_path / "topology.toml"), home=tmp_path)
        command = load_command(target, "--verify", *LIGHT, "--duration=1")
        done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, check=False)
        away.rename(operator)
        assert leader_of(cluster.statuses()).settled == 0
    assert done.returncode == 2
    assert str(operator) in done.stderr
    assert "operator's certificate" in done.stderr
