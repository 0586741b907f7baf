"""The registry and the notices on real clusters whose leader is killed."""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial

import pytest
import tomlkit
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.clusters.node_client import Control
from deploy.local import open as local
from deploy.local.processes import ProcessCluster
from deploy.merchants import registry
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.notices.events import Kind
from deploy.merchants.notices.outbox import open_outbox
from deploy.merchants.registry import Registry
from deploy.operations import service_windows
from deploy.operations.audit import audit
from deploy.state import PROJECT
from deploy.topology import find
from deploy.topology.toml_file import topology_toml
from kessai import Client
from kessai_client.exceptions import RejectedError
from loadtest.bench.merchants import generate
from loadtest.drills.steps.renewal.expectations import compress, missing_notices
from node.ledger.registry import Channel, Contact, Contract, Merchant, read_head
from tests.deploy import small
from tests.deploy.merchants.samples import FIRST, FaultyReceiver
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak
KESSAI = [sys.executable, "-m", "kessai"]


@pytest.fixture
def cluster(request, tmp_path):
    if getattr(request, "param", "") == "postgres":
        topology = find("postgres-3node")
        with local.opened(local.Kind.PROCESSES, topology, tmp_path / "cluster") as started:
            started.start(wait_s=LIMIT_S)
            small.leading(started, lambda node: node.database_standbys)
            yield started
        return
    with ProcessCluster(small.topology(), tmp_path / "cluster", owned=True) as started:
        started.start()
        small.leading(started, lambda leader: len(leader.in_sync) == 3)
        yield started


def leading_host(cluster):
    """The leader, or the node beside the PostgreSQL primary."""
    if cluster.topology.postgres:
        return until(lambda: cluster.view().database.primary)
    return small.leading(cluster).node


@pytest.fixture
def leader(cluster):
    with closing(LeaderConnection(lambda: cluster.topology.control_endpoints)) as connection:
        yield connection


@contextmanager
def sender(cluster, receiver, folder):
    """`kessai notices serve`. It never times out, so a dead recipient hangs throughout."""
    smtp = {"host": "127.0.0.1", "port": receiver.smtp_port, "sender": "a@centre.invalid"}
    settings = {
        "ca_file": receiver.ca_file.name,
        "smtp": smtp | {"fax_gateway": "{number}@fax.invalid"},
        "webhooks": {},
        "retry": {"timeout_s": "24h", "first_delay_s": "100ms"},
    }
    (folder / "n.toml").write_text(tomlkit.dumps(settings))
    (folder / "t.toml").write_bytes(topology_toml(cluster.topology))
    options = [folder / "n.toml", "-t", folder / "t.toml", "--state", folder / "outbox"]
    variables = os.environ | {"KESSAI_WEBHOOK_KEY": receiver.webhook_key.decode()}
    with subprocess.Popen([*KESSAI, "notices", "serve", *options], env=variables) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("cluster", ["embedded", "postgres"], indirect=True)
def test_every_contact_gets_the_start_and_end_notices_when_the_leader_is_killed(
    cluster, leader, tmp_path
):
    """Merchants are told that maintenance started and ended, even if the leader node is killed."""
    receiver = FaultyReceiver(tmp_path)

    def merchant(name, *more):
        hook = Contact(Channel.WEBHOOK, f"{receiver.url}/?name={name}")
        contacts = (Contact(Channel.EMAIL, f"{name}@shop.invalid"), hook, *more)
        return Merchant(name, (Contract.E_MONEY,), contacts)

    def order(window):
        leader.call(partial(service_windows.order, change=lambda *_: (window,)))

    def have(process, *kinds):
        assert process.poll() is None
        return not list(missing_notices(receiver.received, alive, FIRST.id, list(kinds)))

    with receiver.listening():
        alive = {"A": merchant("a", Contact(Channel.FAX, "0300000001")), "B": merchant("flaky")}
        everyone = Registry({"DEAD": merchant("dead"), **alive})
        registry.upload(leader, registry.split(Registry(), everyone, 0))
        with sender(cluster, receiver, tmp_path) as process:
            window = compress(FIRST, wall_ms() + 15_000, 1)
            order(window)
            until(lambda: have(process, Kind.ANNOUNCED) or wall_ms() >= window.start_ms)
            victim = leading_host(cluster)
            until(lambda: wall_ms() >= window.start_ms)
            cluster.kill([victim])
            until(lambda: have(process, Kind.ANNOUNCED, Kind.STARTED))
        order(replace(window, end_ms=wall_ms()))  # the sender has been killed too
        with sender(cluster, receiver, tmp_path) as process:
            until(lambda: have(process, Kind.ANNOUNCED, Kind.STARTED, Kind.ENDED))
            process.terminate()
            assert process.wait(LIMIT_S) == 0
    assert len({each.id for each in receiver.received}) == len(set(receiver.received)) == 5 * 3
    assert len(receiver.received) >= 5 * 3 + 2
    with open_outbox(tmp_path / "outbox") as outbox:
        hanging = [(m.merchant, m.attempts) for each in outbox.broadcasts() for m in each.messages]
    assert hanging.count(("DEAD", 0)) == 2 * 3  # no attempt of theirs ever ended


def test_100000_terminals_are_imported_atomically_across_a_failover(
    cluster, leader, tmp_path, monkeypatch
):
    monkeypatch.setattr(registry, "_MAX_PAUSE_S", 0)
    wanted, killed = generate(100_000), []
    parts = registry.split(Registry(), wanted, 0)
    addresses = list(cluster.topology.terminal_endpoints.values())

    def between_parts(sent):
        if sent == len(parts) // 2:
            killed.append(small.leading(cluster).node)
            cluster.kill(killed)
        elif sent < len(parts):
            assert leader.call(lambda control: read_head(control.read_rows)).revision == 0
            stranger.sale(100, "tok-card")

    with Client(addresses, merchant="STRANGER", terminal="R00000007", journal=tmp_path) as stranger:
        registry.upload(leader, parts, between_parts)
        with pytest.raises(RejectedError, match="registered to another merchant"):
            stranger.sale(100, "tok-card")
    cluster.replace_disk(killed[0])
    cluster.start(killed)
    endpoints = cluster.topology.control_endpoints
    with Control(endpoints[killed[0]]) as control:
        until(lambda: read_head(control.read_rows).revision)
        assert registry.download(control.read_rows)[1] == wanted
    for full in (False, True):
        found = audit(endpoints, full=full)
        assert found.ok, found


@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_cutover_rehearsal_covers_both_maintenance_windows():
    """`kessai cutover rehearse` succeeds and reports both maintenance periods and a rollback."""
    command = [*KESSAI, "cutover", "rehearse", "--rate", "20", "--phase", "20"]
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    for words in ("renewal-1 at 03:00", "renewal-2 at 00:00", "renewal-2 at 01:30", "rolled_back"):
        assert words in done.stdout


@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_merchant_benchmark_reports_approved_payments_in_every_phase():
    options = "-t one-site-3node --terminals 2000 --rounds 1 --seconds 1 --in-flight 2 --json"
    output = subprocess.check_output([*KESSAI, "bench", "merchants", *options.split()], cwd=PROJECT)
    phases = json.loads(output)["phases"]
    assert [len(each) for each in phases.values()] == [2, 1, 1]
    assert all(each["approved"] for group in phases.values() for each in group)
