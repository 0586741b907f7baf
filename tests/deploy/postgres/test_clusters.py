"""Operates real PostgreSQL clusters through the command line."""

import asyncio
import subprocess
import sys
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

import grpc
import pytest

from coordinator.tls.connections import credentials
from coordinator.tls.names import Role
from deploy.clusters.node_client import OPTIONS
from deploy.environment import child_environment
from deploy.local import postmasters
from deploy.local.postgres import programs
from deploy.tls import authority
from deploy.topology import FOLDER
from deploy.web.console import page
from deploy.web.observer import ClusterPoller
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from loadtest.client.request import JST
from loadtest.stress.closed_loop import requests
from node.postgres.connection import connect
from tests.deploy.hosts.lab import Lab, one_site
from tests.deploy.runbooks import Checkout, Runbook, await_state
from tests.postgres_server import PostgresServer
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

VERIFY = "./kessai load --rate 10 --terminals 5 --duration 3 --verify"


@pytest.fixture
def checkout(tmp_path):
    with closing(Checkout(tmp_path / "my 決済")) as made:
        yield made


def pay(topology, node):
    """Returns "approved", or the reason why this node did not approve a sale."""
    tls = credentials(topology.certificate("gateway"))
    with grpc.secure_channel(topology.terminal_endpoints[node], tls.channel(), OPTIONS) as channel:
        try:
            reply = SettlementStub(channel).Settle(next(requests()), timeout=LIMIT_S)
        except grpc.RpcError as problem:
            return problem.details()
    return "approved" if reply.outcome == pb.OUTCOME_APPROVED else reply.reason


def await_on_running_nodes(topology, text):
    until(lambda: all(text in pay(topology, node) for node in ("a2", "a3")), f"both say {text}")


async def console_page(topology):
    poller = ClusterPoller(topology)
    async with asyncio.timeout(LIMIT_S), asyncio.TaskGroup() as tasks:
        polling = tasks.create_task(poller.run())
        while poller.history.last_index.keys() != {"a2", "a3"}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        polling.cancel()
    return page(poller.snapshot, poller.history)


def test_operator_commands_work_on_postgres_with_the_first_node_down(checkout):
    checkout.shell("./kessai up -t postgres-3node; ./kessai stop a1")
    cluster, book = checkout.cluster("postgres-3node"), Runbook("database", (), checkout)
    topology = cluster.topology
    await_state(
        cluster, lambda status: len(status.serving) == 2 and status.database.primary != "a1"
    )
    await_on_running_nodes(topology, "approved")
    assert "2 of 3 nodes serve" in book.inline("kessai status")
    assert asyncio.run(console_page(topology))["answer"]["word"].en == "Serving"
    assert "is consistent" in book.inline("kessai audit")
    assert "no log to cross-check" in checkout.shell(VERIFY)

    now = datetime.now(JST)
    (checkout.root / "windows.toml").write_text(
        f'[[window]]\nid = "works"\nstart = {now:%FT%T}\nend = {now + timedelta(hours=1):%FT%T}\n'
        'stop = [{ what = ["PAY"] }]\n'
    )
    checkout.shell("./kessai window apply windows.toml")
    await_on_running_nodes(topology, "works")
    checkout.shell("./kessai certificates revoke gateway/all")
    await_on_running_nodes(topology, "revoked")


def test_postgres_standby_is_recloned_and_the_cluster_survives_restarts(checkout):
    """A PostgreSQL cluster keeps its payment through a standby rebuild and restarts."""
    checkout.shell("./kessai up -t postgres-3node; ./kessai pay --service credit --amount 100")
    book = Runbook("database", (), checkout)
    with connect(checkout.cluster("postgres-3node").topology.database_dsn) as connection:
        (level,) = connection.execute("SHOW log_min_error_statement").fetchone()
    assert level == "panic", "a failed statement would be logged with its card tokens"
    assert "Leader" in book.inline("kessai patronictl list")
    assert "initialized a new cluster" in checkout.shell("./kessai logs a1.db -n 1000")
    book.inline("kessai patronictl reinit --force --wait postgres-3node a3")
    book.inline("kessai status --wait")
    checkout.shell("./kessai restart --rolling a1 a2 a3; ./kessai down")
    assert not postmasters.find(checkout.root)
    assert " 1 records" in checkout.shell("./kessai up -t postgres-3node; ./kessai audit")


def test_cluster_switched_to_postgres_serves_only_after_its_ledger_is_imported(checkout):
    text = (FOLDER / "one-site-3node.toml").read_text().replace("127.0.0.1", checkout.host)
    (checkout.root / "old.toml").write_text(text)
    (checkout.root / "new.toml").write_text(f"{text}\n[postgres]\n")
    checkout.shell("./kessai up -t old.toml; ./kessai pay; ./kessai down")
    assert "embedded ledger" in checkout.shell("./kessai up -t new.toml")
    assert "embedded ledger" in checkout.shell("./kessai status", status=1)
    checkout.shell("./kessai database import --from old.toml -t new.toml")
    assert " 1 records" in checkout.shell("./kessai up -t new.toml; ./kessai audit")


def test_load_test_passes_verification_on_an_external_postgres_database(checkout, tmp_path):
    text = (FOLDER / "postgres-3node.toml").read_text().replace("127.0.0.1", checkout.host)
    with PostgresServer(tmp_path / "database") as server:
        server.add_standby("s2")
        server.configure(synchronous_standby_names="s2")
        table = f'[postgres]\ndsn = "{server.dsn()}"'
        (checkout.root / "own.toml").write_text(text.replace("[postgres]", table))
        checkout.shell("./kessai up -t own.toml; ./kessai restart --rolling a1")
        assert "standbys were not compared" in checkout.shell(VERIFY)
        server.configure(synchronous_standby_names="")
        await_state(checkout.cluster("postgres-3node"), lambda status: not status.serving)
        assert "synchronous_standby_names" in checkout.shell("./kessai status", status=1)
    assert not checkout.shell(f"grep -rl {server.password} .kessai", status=1).splitlines()[1:]


def test_postgres_servers_exit_when_the_process_that_started_them_is_killed(tmp_path):
    script = """
import os, sys, pathlib
from deploy.local.open import Kind, opened
from deploy.topology import find
with opened(Kind.PROCESSES, find("postgres-3node"), pathlib.Path(sys.argv[1])) as cluster:
    cluster.start()
    cluster.pause(["a2"])
    os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", script, tmp_path]).returncode == -9
    until(lambda: not postmasters.find(tmp_path), "all servers have exited")


def test_a_downloaded_postgres_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    monkeypatch.delenv("KESSAI_POSTGRES", raising=False)
    fetched = programs.POSTGRES.find(tmp_path / "tools", print, system=tmp_path)
    monkeypatch.setenv("KESSAI_POSTGRES", str(fetched))
    with PostgresServer(tmp_path / "database") as server:
        query = "SELECT setting FROM pg_config WHERE name IN ('SHAREDIR', 'PKGLIBDIR')"
        rows = server.add_standby("s2").execute(query)
    assert [Path(folder).is_relative_to(tmp_path) for (folder,) in rows] == [True, True]


def test_node_on_a_remote_host_connects_to_an_external_postgres_over_tls(tmp_path):
    ca = authority.generate_ca("database")
    pair = authority.sign(ca, "database", Role.NODE, "db", hosts=["operator"], days=1)
    (tmp_path / "ca.pem").write_bytes(ca.certificate_pem)
    with Lab(tmp_path, ["h1"]) as lab, PostgresServer(tmp_path / "database") as server:
        server.stop()  # and start again in the hosts' network
        (server.data / "server.crt").write_bytes(pair.certificate_pem)
        (server.data / "server.key").touch(0o600)
        (server.data / "server.key").write_bytes(pair.key_pem)
        (server.data / "pg_hba.conf").write_text("hostssl all all all scram-sha-256\n")
        command = programs.find().command("postgres", "-D", server.data, "-l", "-h", "operator")
        server.program.start(lab.command(*command), tmp_path, child_environment())
        dsn = (
            f"host=operator user=postgres passfile={server.passfile} sslrootcert={tmp_path}/ca.pem"
        )
        lab.install(f'{one_site(["h1"])}\n[postgres]\ndsn = "{dsn}"\n')
        assert lab.json("status")["database"]["primary"] == "operator:5432"
        lab.kessai("pay", "--service", "credit", "--amount", "100")
        assert lab.json("audit")["replicas"][0]["records"] == 1
