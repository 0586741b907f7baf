"""A rolling upgrade from the latest release, while terminals pay with that release's client."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from deploy.state import PROJECT
from tests.compatibility.releases import LATEST_COMMIT
from tests.deploy import released_terminal
from tests.deploy.ledger_export import export_current_ledger
from tests.deploy.released_code import install, install_release
from tests.deploy.runbooks import await_healthy
from tests.deploy.small import leading
from tests.postgres_server import PostgresServer
from tests.waiting import until

pytestmark = pytest.mark.soak

TERMINALS = ("T1", "T2", "T3")


@contextmanager
def paying_without_loss(checkout, cluster, release):
    """Pay until the block ends, and then require the ledger to hold exactly the approvals.

    Yields a function that runs a script, and waits for every terminal's next approval.
    """

    def read_approvals(name):
        return (checkout.root / name).read_text().splitlines()

    def await_approval(name):
        count = len(read_approvals(name))
        process = processes[name]
        until(lambda: process.poll() or len(read_approvals(name)) > count, f"{name} has paid")
        assert process.poll() is None

    def run(script):
        checkout.shell(script)
        for name in TERMINALS:
            await_approval(name)

    certificate = cluster.root / "certificates" / "gateway"
    addresses = cluster.topology.terminal_endpoints.values()
    processes = {}
    with ExitStack() as stack:
        for name in TERMINALS:
            process = subprocess.Popen(
                [sys.executable, "-P", released_terminal.__file__, name, certificate, *addresses],
                cwd=checkout.root,
                env=os.environ | {"PYTHONPATH": str(release / "proto")},
                stdin=subprocess.PIPE,
                stdout=stack.enter_context((checkout.root / name).open("w")),
            )
            processes[name] = stack.enter_context(process)
        run("./kessai status")
        yield run
    assert {process.returncode for process in processes.values()} == {0}

    approvals = [line for name in TERMINALS for line in read_approvals(name)]
    rows = map(json.loads, export_current_ledger(cluster.topology.control_endpoints))
    records = [row for row in rows if row["kind"] == "record"]
    charges = ["{key} {rrn} {captured_minor}".format_map(record) for record in records]
    print(f"{len(approvals)} approvals, {len(charges)} charges")
    assert sorted(charges) == sorted(approvals)
    checkout.shell("./kessai audit --full; ./kessai down")


@pytest.mark.soak(ci=True)
def test_two_sites_lose_nothing_in_a_mixed_failover_a_rollback_and_an_upgrade(checkout):
    topology = (checkout.root / "deploy/topologies/renewed-3node.toml").read_text()
    (checkout.root / "own.toml").write_text(topology)
    release = install_release(checkout, LATEST_COMMIT)
    checkout.shell("./kessai up -t own.toml")
    cluster = checkout.cluster()
    with paying_without_loss(checkout, cluster, release) as run:
        # With only site b upgraded, each release has to take over from the other.
        install(checkout, PROJECT)
        run("./kessai restart b1 b2 b3 cb")
        await_healthy(cluster)
        run("./kessai site switch --to b")
        await_healthy(cluster)
        cluster.kill(["b1", "b2", "b3", "cb"])
        leading(cluster, lambda leader: leader.site == "a")

        # The rollback: the release opens what today's code has written.
        install(checkout, release)
        run("./kessai up -t own.toml")
        await_healthy(cluster)

        install(checkout, PROJECT)
        before = cluster.names_by_pid()
        run("./kessai restart --rolling")
        assert not before.keys() & cluster.names_by_pid().keys()
        run("./kessai upgrade finish")
        await_healthy(cluster)


def test_nodes_on_postgres_lose_nothing_in_an_upgrade(checkout, tmp_path):
    release = install_release(checkout, LATEST_COMMIT)
    with PostgresServer(tmp_path / "postgres") as server:
        (checkout.root / "own.toml").write_text(checkout.one_site(server))
        checkout.shell("./kessai up -t own.toml")
        with paying_without_loss(checkout, checkout.cluster("one-site"), release) as run:
            install(checkout, PROJECT)
            run("./kessai restart --rolling")
            run("./kessai upgrade finish")
