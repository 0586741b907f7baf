"""`kessai bench fleet` and its light terminal."""

import asyncio
import json
import ssl
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from loadtest.bench import clusters
from loadtest.bench.fleet import FleetPlan
from loadtest.bench.light_terminal import Dialling, LightTerminal, RedialPacer
from loadtest.cli.bench.fleet import _conclude, _describe_firewall, bench_fleet
from loadtest.stress.closed_loop import requests
from tests.waiting import until_async


def run(tmp_path, monkeypatch, options):
    monkeypatch.setattr(clusters, "STATE", tmp_path)
    arguments = ["-t", "one-site-3node", "--rounds", "1", *options.split()]
    result = CliRunner().invoke(bench_fleet, arguments, catch_exceptions=False)
    assert not list((tmp_path / "runs").iterdir())
    return result


async def test_terminal_abandons_an_unanswered_handshake_and_dials_again():
    hellos = []

    async def ignore(reader, writer):
        with closing(writer):
            hellos.append(await reader.read())  # returns when the terminal has left

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    terminal = LightTerminal(context, next(requests()), RedialPacer(100))
    async with await asyncio.start_server(ignore, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with closing(terminal):
            payment = asyncio.create_task(terminal.pay(address, Dialling(0.05, 0.01)))
            await until_async(lambda: sum(map(bool, hellos)) >= 2)
            payment.cancel()
            await asyncio.wait([payment])
    assert terminal.dials >= 2
    assert terminal.handshakes == 0


@pytest.mark.parametrize(
    ("rate", "timeout_s", "second_failover", "advice"),
    [
        (10, 30, False, "Raise --timeout"),
        (10, 30, True, "Lower --connection-rate"),
        (10, 160, False, "Lower --connection-rate"),
        (0, 30, False, "Lower --terminals"),
    ],
)
def test_rate_is_not_blamed_for_a_timeout_that_it_cannot_meet(
    rate, timeout_s, second_failover, advice
):
    plan = FleetPlan(1000, Dialling(1, 1), None, timeout_s)
    result = SimpleNamespace(paid=300, second_failover=second_failover)
    assert advice in _conclude([result], plan, rate)


@pytest.mark.parametrize(
    ("rate", "own_rate", "fact"),
    [
        (0, 0, "No firewall was added"),
        (50, 50, "the topology's admits 50"),
        (50, 0, "50 connections/s was added"),
        (50, 200, "50 connections/s was added"),
        (0, 200, "removed"),
    ],
)
def test_result_says_whose_firewall_was_measured(rate, own_rate, fact):
    assert fact in _describe_firewall(rate, own_rate)


def test_topology_without_a_leader_to_kill_is_refused():
    result = CliRunner().invoke(bench_fleet, ["-t", "postgres-3node"])
    assert result.exit_code == 2
    assert "embedded engine" in result.output


@pytest.mark.soak
def test_small_fleet_pays_at_the_new_leader(tmp_path, monkeypatch):
    result = run(tmp_path, monkeypatch, "--terminals 20 --json")
    assert result.exit_code == 0, result.output
    (measured,) = json.loads(result.stdout)["rounds"]
    assert json.loads(result.stdout)["connection_rate"] == 0
    assert measured["paid"] == 20
    assert 0 < measured["half_paid_s"] <= measured["all_paid_s"]
    assert 1 <= measured["handshakes_per_terminal"] <= measured["dials_per_terminal"]
    assert measured["leader_memory_mib"] > 0


@pytest.mark.soak
@pytest.mark.alone  # the fleet must return within the benchmark's time limit
def test_default_cluster_takes_a_large_fleet_without_a_firewall(tmp_path, monkeypatch):
    options = "-t renewed-3node --terminals 1500"
    result = run(tmp_path, monkeypatch, options)
    assert result.exit_code == 0, result.output


def test_refused_terminals_take_turns_only_while_there_are_too_many():
    pacer = RedialPacer(dials_per_s=4)
    assert [pacer.reserve(10.0) for _ in range(3)] == [10.0, 10.25, 10.5]
    assert pacer.reserve(20.0) == 20.0


@pytest.mark.soak
def test_old_terminals_behind_the_firewall_need_one_handshake_each():
    options = "bench fleet --terminals 300 --client 0.4.0 --connection-rate 30 --rounds 1 --json"
    output = subprocess.check_output([sys.executable, PROJECT / "kessai.py", *options.split()])
    (measured,) = json.loads(output)["rounds"]
    assert measured["paid"] == 300
    assert measured["handshakes_per_terminal"] <= 1.5 < measured["dials_per_terminal"]


@pytest.mark.soak
def test_fleet_that_has_not_paid_in_time_fails(tmp_path, monkeypatch):
    result = run(tmp_path, monkeypatch, "--terminals 300 --node-cpu 0.25 --timeout 0.01")
    assert result.exit_code == 1
    assert result.stdout.startswith("The new leader did not take 300 terminals: not all had paid")
    assert "No firewall was added" in result.stdout.splitlines()[0]
    assert "not reached in 1 of 1 rounds" in result.stdout
