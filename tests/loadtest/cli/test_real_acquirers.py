"""Test payments on a running cluster reach a real acquirer only if the user allows it."""

import json
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from deploy.cli import options
from deploy.clusters.node_client import AcquirerStatus
from deploy.local.folder import Folder
from deploy.topology import FOLDER, find
from kessai_client.endpoints import Directory
from loadtest.cli import cutover, real_acquirers
from loadtest.cli.drill import commands as drill
from loadtest.cli.drill import hosts as drill_hosts
from loadtest.cli.load import load
from loadtest.cli.real_acquirers import ALLOW_FLAG, find_real_acquirers
from loadtest.client.services import Service
from tests.ports import free_addresses

CARDS = '[[acquirers]]\nname = "cards"\naddress = "127.0.0.1:1"\nservices = ["credit"]\n'


@pytest.fixture(autouse=True)
def statuses(monkeypatch, tmp_path):
    """The nodes' statuses. No payment address is open, so a run that is allowed stops there."""
    found = {}
    monkeypatch.setattr(real_acquirers, "poll_nodes", lambda endpoints, timeout_s: found)
    monkeypatch.setattr(options, "CLUSTERS", tmp_path / "clusters")
    monkeypatch.setattr(options.started, "is_down", lambda root, topology: False)
    closed = dict(enumerate(free_addresses(1)))
    monkeypatch.setattr("deploy.topology.Topology.terminal_endpoints", closed)
    return found


@pytest.fixture
def real(tmp_path):
    path = tmp_path / "real.toml"
    path.write_text((FOLDER / "renewed-3node.toml").read_text() + CARDS)
    return str(path)


def report_link(name, address, *routes):
    return SimpleNamespace(acquirers=[AcquirerStatus(name=name, address=address, routes=routes)])


@pytest.mark.parametrize("web", [[], ["--web"]])
def test_load_needs_the_flag_with_a_real_acquirer(real, web):
    refused = CliRunner().invoke(load, ["-t", real, *web])
    assert refused.exit_code == 2
    assert all(each in refused.output for each in ("CREDIT", "cards", ALLOW_FLAG))
    assert "is reachable" in CliRunner().invoke(load, ["-t", real, ALLOW_FLAG, *web]).output


@pytest.mark.parametrize("option", ["--mix", "--replay"])
@pytest.mark.parametrize(("service", "expected"), [("credit", ALLOW_FLAG), ("dcc", "is reachable")])
def test_load_is_refused_only_if_its_file_has_the_acquirers_service(
    real, tmp_path, option, service, expected
):
    path = tmp_path / "day.csv"
    rows = (f"2026-11-23 10:00:0{second},{service},sale,1000\n" for second in range(3))
    path.write_text("time,service,type,amount\n" + "".join(rows))
    assert expected in CliRunner().invoke(load, ["-t", real, option, str(path)]).output


@pytest.mark.parametrize("command", [["run", "leader-crash"], ["random", "--seed", "1"]])
def test_drill_on_hosts_needs_the_flag_with_a_real_acquirer(real, tmp_path, command):
    out = ["--out", str(tmp_path / "game.toml")] if "random" in command else []
    arguments = [*command, *out, "--on", "ssh", "--topology", real]
    refused = CliRunner().invoke(drill.drill, arguments)
    assert (refused.exit_code, ALLOW_FLAG in refused.output) == (3, True)
    assert "has no [[hosts]]" in CliRunner().invoke(drill.drill, [*arguments, ALLOW_FLAG]).output


def test_batch_on_hosts_is_approved_once_and_ends_at_its_first_failure(real, monkeypatch):
    ran = []

    def fail(hosts, planned, *_):
        ran.append(planned.name)
        hosts.obstacle = "did not pass"
        raise click.ClickException("no route")

    monkeypatch.setattr(drill_hosts.HostDrills, "approve", lambda *_, **__: ran.append("approve"))
    monkeypatch.setattr(drill_hosts.HostDrills, "run", fail)
    arguments = ["leader-crash", "leader-pause", "--on", "ssh", "-t", real, ALLOW_FLAG, "--json"]
    done = CliRunner().invoke(drill.run, arguments)
    assert (done.exit_code, ran) == (3, ["approve", "leader-crash"])
    errors = [each["error"]["message"] for each in json.loads(done.stdout)["drills"]]
    assert errors == ["no route", "leader-crash did not pass"]


def test_nodes_reveal_an_acquirer_that_the_topology_file_lacks(statuses):
    statuses.update(a1=None, a2=report_link("bank", "127.0.0.1:1", "J_DEBIT", "CREDIT/UNUSED"))
    assert find_real_acquirers(find("renewed-3node")) == {Service.J_DEBIT: "bank"}


def test_simulated_acquirer_is_real_only_if_a_node_has_another_address_for_it(statuses):
    topology = find("renewed-3node+acquirers")
    statuses["a1"] = report_link("cards", topology.acquirers[0].address, "CREDIT")
    assert find_real_acquirers(topology) == {}
    statuses["a2"] = report_link("cards", "127.0.0.1:1", "DCC")
    assert find_real_acquirers(topology) == {Service.DCC: "cards"}


def test_test_acquirers_that_a_local_cluster_started_with_are_not_real(statuses, monkeypatch):
    started = find("renewed-3node+acquirers")
    monkeypatch.setattr(Folder, "topology", lambda self: started)
    statuses["a1"] = report_link("cards", started.acquirers[0].address, "CREDIT")
    assert find_real_acquirers(replace(started, acquirers=())) == {}


def test_cutover_verification_leaves_out_the_services_of_a_real_acquirer(
    real, fake_api, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(cutover, "STATE", tmp_path)
    monkeypatch.setattr(cutover, "directory", lambda _: Directory(fake_api.endpoints))
    assert cutover._test_payments(find(real), 1_795_395_600_000) == []
    terminals = {key.split(".")[0] for key in fake_api.ledger}
    assert {Service(int(each[-1])) for each in terminals} == {
        Service.E_MONEY,
        Service.POINT,
        Service.COUPON,
    }
    assert "CREDIT" in capsys.readouterr().err
