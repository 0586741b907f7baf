"""`python -m node` on PostgreSQL, and the commands that move a cluster between the engines."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest
from msgspec.structs import replace

from coordinator.runtime.settings import dump
from coordinator.tls.names import Role
from deploy.cli import options
from deploy.clusters.node_client import leader_of
from deploy.local.observe import is_suspended
from deploy.local.program import Program
from deploy.state import PROJECT
from deploy.topology import find, load
from kessai_wire.control_pb2 import HandoverRequest, StatusRequest
from kessai_wire.control_pb2_grpc import ControlStub
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.api.messages import settle_command
from node.ledger.tables import Table
from node.postgres import schema, snapshot
from node.postgres.batch import Work
from node.postgres.connection import connect
from node.postgres.locks import row_locks
from node.settings import Postgres
from node.storage.recovery import make_disk
from tests.compatibility.command_line import kessai
from tests.deploy.local.test_migrations import SECOND, only, send, unpack
from tests.deploy.runbooks import Checkout
from tests.node.api.fake_server import sale
from tests.node.postgres.nodes import CLUSTER, DEFAULTS, sql, writer
from tests.ports import free_addresses
from tests.waiting import LIMIT_S, until


def write_settings(folder, dsn, **options):
    addresses = dict(zip(("terminals", "peers", "metrics"), free_addresses(3), strict=True))
    settings = replace(
        find("one-site-3node").settings("a1", folder / "a1"),
        cluster=CLUSTER,
        postgres=Postgres(dsn, **DEFAULTS | options),
        etcd=(),
        tls="",
        **addresses,
    )
    (folder / "a1.json").write_bytes(dump(settings))
    return settings, str(folder / "a1.json")


@pytest.mark.soak(ci=True)
def test_node_refuses_payments_until_the_database_schema_is_created(
    postgres, empty_database, tmp_path
):
    settings, file = write_settings(tmp_path, empty_database)
    node = Program("a1", tmp_path)
    node.start([sys.executable, "-m", "node", file], PROJECT, os.environ)

    def logged(text):
        """Assert that the node is running, and return whether its log contains `text`."""
        assert node.running(), node.log_tail()
        return text in node.log.read_text()

    try:
        until(lambda: logged("kessai init") and logged('"started"'))
        with grpc.insecure_channel(settings.terminals) as channel:
            with pytest.raises(grpc.RpcError, match="the database is unavailable"):
                SettlementStub(channel).Settle(sale())
            schema.initialise(empty_database, settings.cluster)
            until(lambda: logged("connected to the primary"))
            assert SettlementStub(channel).Settle(sale()).response_code == "00"
        with grpc.insecure_channel(settings.peers) as channel:
            status = ControlStub(channel).Status(StatusRequest())
            with pytest.raises(grpc.RpcError, match=r"(?s)FAILED_PRECONDITION.*patronictl"):
                ControlStub(channel).Handover(HandoverRequest())
        assert (status.serving, status.database_primary) == (True, f"127.0.0.1:{postgres.port}")
        with closing(HTTPConnection(settings.metrics)) as http:
            http.request("GET", "/metrics")
            metrics = http.getresponse().read().decode()
        assert "kessai_serving 1.0" in metrics
        assert "kessai_database_transaction_seconds_count" in metrics
        node.terminate()
        node.wait(LIMIT_S)
    finally:
        node.kill()
    log = node.log.read_text()
    assert '"stopped"' in log
    assert "Traceback" not in log
    assert postgres.password not in log


@contextmanager
def running_node(folder, dsn):
    """Yields functions that return the node's status, and send it a sale."""
    settings, file = write_settings(folder, dsn)
    node = Program("a1", folder)
    node.log.unlink(missing_ok=True)
    node.start([sys.executable, "-m", "node", file], PROJECT, os.environ)
    try:
        until(lambda: '"started"' in node.log.read_text() or not node.running())
        with (
            grpc.insecure_channel(settings.peers) as control,
            grpc.insecure_channel(settings.terminals) as terminals,
        ):
            yield (
                partial(ControlStub(control).Status, StatusRequest()),
                partial(SettlementStub(terminals).Settle, sale()),
            )
    finally:
        node.kill()


def assert_refuses(status, settle, reason):
    """Assert that the node's status names `reason`, and that the node refuses a sale."""
    until(lambda: status().serving or "connecting" not in status().reason)
    assert reason in status().reason
    with pytest.raises(grpc.RpcError, match="the database is unavailable"):
        settle()


@pytest.mark.soak
def test_node_refuses_a_database_that_holds_a_different_ledger(postgres, database, tmp_path):
    """A node refuses payments if its DSN points to a different ledger than the one it used before.

    `kessai up` creates an empty ledger in whichever database a mistaken DSN names.
    """
    other = postgres.create_database()
    schema.initialise(other, CLUSTER)
    with running_node(tmp_path, database) as (status, settle):
        until(lambda: status().serving)
        assert settle().response_code == "00"
    with running_node(tmp_path, other) as (status, settle):
        assert_refuses(status, settle, "check the DSN")
        Path(status().reason.rpartition("delete ")[2]).unlink()
        until(lambda: status().serving)


@pytest.mark.soak(ci=True)
def test_postgres_node_refuses_to_serve_while_it_has_an_unimported_embedded_ledger(
    database, tmp_path
):
    """A PostgreSQL-backed node refuses payments while its old local ledger is not yet imported.

    A topology that gains a [postgres] table keeps its data directories.
    """
    (tmp_path / "a1").mkdir()
    disk = make_disk(tmp_path / "a1")
    with running_node(tmp_path, database) as (status, settle):
        assert_refuses(status, settle, "kessai database import")
        disk.rename(disk.with_name("imported-0"))
        until(lambda: status().serving)


@pytest.mark.soak
def test_another_node_continues_while_a_stopped_process_holds_its_locks(database, tmp_path):
    """If a frozen node holds a PostgreSQL lock, another node can still commit the same payment."""
    settings, file = write_settings(tmp_path, database, timeout_ms=15_000)
    node, (lock,) = Program("a1", tmp_path), row_locks({Table.TOTAL: [sale().terminal_id]})
    holder = f"SELECT granted FROM pg_locks WHERE objid = {lock % 2**32} ORDER BY 1"
    node.start([sys.executable, "-m", "node", file], PROJECT, os.environ)
    try:
        until(lambda: all(text in node.log.read_text() for text in ('"started"', '"serving"')))
        with grpc.insecure_channel(settings.terminals) as channel:
            settle = SettlementStub(channel).Settle
            with connect(database) as gate:  # keeps the node in its transaction until it is stopped
                gate.execute("SELECT pg_advisory_lock(%s)", (lock,))
                first = settle.future(sale())
                until(lambda: sql(database, holder) == [(False,), (True,)])
                node.signal(signal.SIGSTOP)
                until(lambda: is_suspended(node.pid()))
                gate.execute("SELECT pg_advisory_unlock_all()")
            assert sql(database, holder) == [(True,)]
            with closing(writer(database, "a2")) as other:
                (receipt,) = asyncio.run(other.commit(Work([settle_command(sale())]))).answers
            assert (receipt.response_code, receipt.replayed) == ("00", False)
            node.signal(signal.SIGCONT)
            assert first.code() == grpc.StatusCode.UNAVAILABLE
            until(lambda: node.log.read_text().count('"serving"') > 1)
            retried = settle(sale())
    finally:
        node.kill()
    assert (retried.rrn, retried.replayed) == (receipt.rrn, True)
    report = snapshot.audit(database)
    assert (report.records, report.problem) == (1, "")


@pytest.mark.soak(ci=True)
def test_missing_psycopg_disables_only_the_postgres_engine(tmp_path):
    _, file = write_settings(tmp_path, "host=127.0.0.1")
    code = (
        "import sys; sys.modules['psycopg'] = None; import kessai, node.__main__;"
        "list(kessai.main.commands.values()); sys.exit(node.__main__.main())"
    )
    command = [sys.executable, "-c", code, file]
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True)
    assert done.returncode == 2, done.stderr
    assert "pip install 'psycopg[binary]" in done.stderr


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("dump file -t one-site-3node", "no [postgres] table"),
        ("import --from postgres-3node -t postgres-3node", "without a [postgres] table"),
        ("import --from postgres-two-sites -t postgres-3node", "without a [postgres] table"),
        ("import --from one-site-3node -t postgres-3node", "has no data"),
    ],
)
def test_database_dump_or_import_with_an_unsuitable_topology_is_a_usage_error(
    command, named, tmp_path, monkeypatch
):
    monkeypatch.setattr(options, "CLUSTERS", tmp_path)
    result = kessai("database", *command.split())
    assert (result.exit_code, named in result.output) == (2, True)


def run(*arguments):
    """Run a `kessai` command that must succeed, and return its JSON output."""
    result = kessai(*arguments, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def assert_every_answer(topology, node, checks):
    """Send each recorded request to a node, and assert that it gives the recorded reply."""
    tls = topology.credentials(Role.GATEWAY).channel()
    with grpc.secure_channel(topology.terminal_endpoints[node], tls) as channel:
        for check in checks:
            answer = send(SettlementStub(channel), check)
            assert only(answer, check["reply"]) == check["reply"], (check["what"], answer)


@pytest.mark.soak
def test_embedded_cluster_from_an_earlier_release_runs_without_psycopg(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['psycopg'] = None")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))  # the nodes inherit it
    with closing(Checkout(tmp_path / "checkout")) as checkout:
        assert "psycopg" in checkout.shell("./kessai database dump x -t postgres-3node", status=2)
        root = ".kessai/clusters/one-site"
        checks = unpack(SECOND, checkout.root / root, whole=True)
        checkout.shell(f"./kessai up -t {root}/topology.toml; ./kessai status --wait")
        cluster = checkout.cluster("one-site")
        leader = until(lambda: leader_of(cluster.statuses()))
        assert_every_answer(cluster.topology, leader.node, checks)
        for command in ("pay --terminal NEW", "window list", "audit", "down"):
            checkout.shell(f"./kessai {command}")


@pytest.mark.soak
def test_ledger_of_an_earlier_release_moves_to_postgres_and_back(
    empty_database, tmp_path, monkeypatch
):
    monkeypatch.setattr(options, "CLUSTERS", tmp_path)
    checks = unpack(SECOND, tmp_path / "one-site", whole=True)
    old, new = tmp_path / "one-site/topology.toml", tmp_path / "new.toml"
    table = f'[postgres]\ndsn = "{empty_database}"\ndurability = "provider"\ntimeout_ms = 30000\n'
    new.write_text(old.read_text() + table)
    cluster = options.cluster_of(load(new))
    try:
        run("up", "-t", old)
        run("down", "-t", old)
        imported = run("database", "import", "--from", old, "-t", new)
        assert not cluster.running()
        run("up", "-t", new)
        assert_every_answer(cluster.topology, "a2", checks)
        run("pay", "--terminal", "MOVED", "-t", new)
        query = "SELECT key, rrn FROM kessai.payments WHERE terminal = 'MOVED'"
        ((key, rrn),) = sql(empty_database, query)
        dumped = run("database", "dump", tmp_path / "ledger.dump", "--retire", "-t", new)
        assert dumped["index"] > imported["index"]
        run("down", "-t", new)
        run("backup", "restore", tmp_path / "ledger.dump", "--replace", "-t", old)
        assert rrn in str(run("inquire", key, "-t", old))
    finally:
        cluster.stop()


@pytest.mark.soak(ci=True)
def test_node_without_acquirers_reports_a_removed_ones_pending_payment(database, tmp_path):
    payment = replace(settle_command(sale()), acquirer="cards")

    async def leave_pending():
        with closing(writer(database)) as old_node:
            await old_node.commit(Work([payment]))

    asyncio.run(leave_pending())
    with running_node(tmp_path, database) as (status, _):
        until(lambda: status().acquirers)
        (link,) = status().acquirers
    assert (link.name, link.state, link.queued) == ("cards", "unconfigured", 1)


def test_import_is_refused_if_the_new_topology_lacks_an_acquirer():
    result = kessai("database", "import", "--from", "renewed-acquirers", "-t", "postgres-3node")
    assert (result.exit_code, "acquirer cards" in result.output) == (2, True)
