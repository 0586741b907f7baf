"""Terminals use as many connections as the plan says, and the evidence records them."""

import math

import psutil
import pytest
from msgspec.structs import replace

from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool
from loadtest.drills.definition.drill import DrillError, load
from loadtest.evidence.metrics import measure
from loadtest.load.connections import Connections
from loadtest.load.generator import Generator
from loadtest.load.plan import Workers
from tests.loadtest.load.test_load import Listener, read
from tests.loadtest.load.test_load import plan as plan
from tests.waiting import until


def accepted(fake_api):
    sockets = [each for each in psutil.Process().net_connections() if each.status == "ESTABLISHED"]
    ports = [each.laddr.port for each in sockets]
    return [ports.count(int(each.rpartition(":")[2])) for each in fake_api.endpoints]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("connections", "expected"), [(1, [1, 1, 1]), (7, [7, 0, 0])])
def test_gateway_connects_to_every_node_and_a_fleet_to_the_leader_only(
    fake_api, plan, tmp_path, connections, expected
):
    plan, listener = replace(plan, connections=connections, no_hedge=True), Listener()
    with Generator(plan, tmp_path, listener) as running:
        until(lambda: accepted(fake_api) == expected)
        listener.wait_for(responses=1)
        fake_api.leader = 2
        until(lambda: accepted(fake_api)[2] == connections)
        running.stop()
        running.wait()
    assert [each.connections for each in read(plan).headers] == [connections]
    assert measure(read(plan)).unserved == 0


@pytest.mark.parametrize(
    ("connections", "shares"), [(1, [1, 1, 1]), (4, [2, 1, 1]), (20, [7, 7, 6])]
)
def test_workers_divide_the_connections(plan, connections, shares):
    plan = replace(plan, connections=connections, workers=Workers(3, 0, "127.0.0.1", 1))
    workers = [Connections(replace(plan, worker_index=n), AsyncChannelPool()) for n in range(3)]
    assert [len(each.clients) for each in workers] == shares
    assert plan.connection_count == sum(shares)


@pytest.mark.parametrize(
    ("connections", "hedges", "lag_ms", "expected_ms"),
    [(1, True, 200, 100), (7, True, 5, 100), (7, True, 200, 1200), (7, False, 200, math.inf)],
)
def test_only_a_lagging_fleet_hedges_later(plan, connections, hedges, lag_ms, expected_ms):
    clients = Connections(replace(plan, connections=connections), AsyncChannelPool())
    policy = clients.allow_for_lag(RetryPolicy().with_hedging(hedges), lambda _: lag_ms)
    assert policy.hedge_after_ms == expected_ms


def test_connections_beyond_the_limit_of_open_files_are_refused(plan, monkeypatch):
    monkeypatch.setattr("loadtest.load.connections.raise_file_limit", lambda: 100)
    with pytest.raises(OSError, match="124 open files"):
        Connections(replace(plan, connections=20), AsyncChannelPool())


@pytest.mark.parametrize("options", ["--terminals 1", "--processes 3"])
def test_load_command_refuses_connections_that_cannot_be_shared(cli_harness, options):
    done = cli_harness.run("load", "--connections", "2", *options.split())
    assert done.exit_code == 2
    assert "--connections than" in done.output


def test_drill_file_has_at_most_one_connection_per_terminal(tmp_path):
    path = tmp_path / "fleet.toml"
    text = 'title = "t"\nmethod = [{ do = "kill", target = "leader" }]\nload.connections = '
    path.write_text(f"{text}100")
    assert load(path).load.connections == 100
    path.write_text(f"{text}101")
    with pytest.raises(DrillError, match=r"load\.connections"):
        load(path)
