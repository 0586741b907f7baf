"""The alarm for a wrong ledger time, and `kessai window correct-time`."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from coordinator.runtime.clocks import wall_ms
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.interface import Ability
from deploy.local.processes import ProcessCluster
from deploy.operations import ledger_time
from deploy.operations.alarms import alarms
from kessai_client import Client
from node.ledger.commands import CORRECTION_FORMAT
from tests.deploy import small
from tests.deploy.runbooks import Checkout, await_healthy, await_state
from tests.waiting import until

HOUR_MS = 3_600_000


def cluster_with(ledger_h, *clocks_h, log_format=CORRECTION_FORMAT):
    """Build a status whose ledger and nodes are this many hours ahead of the observer."""
    statuses = {
        name: small.status(
            name,
            "leader" if name == "a1" else "follower",
            clock_skew_ms=clock_h * HOUR_MS,
            ledger_skew_ms=(ledger_h - clock_h) * HOUR_MS,
            log_format=log_format,
        )
        for name, clock_h in zip(("a1", "a2", "a3"), clocks_h, strict=True)
    }
    return ClusterStatus(small.topology(), statuses)


@pytest.mark.parametrize(
    ("hours", "expected"),
    [
        pytest.param((0.001, 0, 0, 0), "", id="within the tolerance"),
        pytest.param((0, 2, 0, 0), "", id="only the leader's clock is wrong"),
        pytest.param((2, 2, 2, 2), "", id="only the observer's clock is wrong"),
        pytest.param((48, 0, 0, 0), "2.0 days ahead", id="a start with wrong clocks"),
        pytest.param((-2, 0, 0, 0), "2.0 h behind", id="a virtual machine slept"),
        pytest.param((-2, -2, 0, 0), "2.0 h behind", id="the ledger follows a slow leader"),
    ],
)
def test_alarm_is_raised_if_most_clocks_contradict_the_ledger(hours, expected):
    raised = [each for each in alarms(cluster_with(*hours)) if each.kind == "ledger-time-wrong"]
    assert [expected in each.sentence for each in raised] == ([True] if expected else [])


def test_time_cannot_be_corrected_before_the_upgrade_is_finished():
    cluster = cluster_with(2, 2, 0, 0, log_format=8)
    assert "upgrade finish" in ledger_time.correction_refusal(cluster)


@pytest.mark.parametrize(
    ("clocks_h", "named"),
    [((0, 0, 0), ""), ((0, 0, 2), ""), ((2, 0, 0), "a1"), ((2, 2, 2), "a1, a2, a3")],
)
def test_correction_needs_clocks_that_agree(clocks_h, named):
    refusal = ledger_time.correction_refusal(cluster_with(48, *clocks_h))
    assert named in refusal if named else not refusal


@pytest.mark.parametrize(("days", "effect"), [(8, "late"), (-6, "sooner"), (-7, "EVERY OPEN")])
def test_preview_says_what_happens_to_authorisations(days, effect):
    assert effect in " ".join(ledger_time.lasting_effects(days * 24 * HOUR_MS))


def sell(cluster, terminal, sales, stop):
    addresses = list(cluster.topology.terminal_endpoints.values())
    with Client(addresses, merchant="M1", terminal=terminal, journal=cluster.root / "j") as client:
        while not stop.wait(0.01):
            sales.append(client.sale(100, "tok-demo-0001"))


def wait_for_right_timestamps(sales):
    count, since_s = len(sales), wall_ms() // 1000
    until(lambda: len(sales) > count + 100)
    assert since_s <= sales[-1].settled_at.timestamp() <= wall_ms() / 1000


@pytest.mark.soak
@pytest.mark.parametrize("error_s", [365 * 86_400, -7200])
def test_time_is_corrected_under_load_and_survives_a_failover(tmp_path, error_s):
    nodes, sales, stop = ["a1", "a2", "a3"], [], threading.Event()
    with closing(Checkout(tmp_path)) as checkout, ThreadPoolExecutor() as pool:
        text = (checkout.root / "deploy/topologies/one-site-3node.toml").read_text()
        (checkout.root / "plain.toml").write_text(f'tls = "off"\n{text}')
        checkout.shell("./kessai up --topology plain.toml")
        plain = checkout.cluster(next(checkout.root.glob(".kessai/clusters/*")).name)
        cluster = ProcessCluster(plain.topology, plain.root, needs={Ability.CLOCK})
        cluster.stop(nodes)
        for each in nodes:
            cluster.set_clock(each, error_s)
        cluster.start(nodes)
        small.leading(cluster)
        terminals = [pool.submit(sell, cluster, f"T{n}", sales, stop) for n in range(4)]
        try:
            until(lambda: sales)
            assert "synchronise" in checkout.shell("./kessai window correct-time", status=1)
            for each in nodes:
                cluster.set_clock(each, 0)
            await_state(cluster, lambda seen: all(a.kind != "clock-skew" for a in alarms(seen)))
            assert "Warning" in checkout.shell("./kessai window list")
            assert "authorisations" in checkout.shell("./kessai window correct-time --dry-run")
            assert "ledger-time-wrong" in checkout.shell("./kessai status --check --json", status=1)
            checkout.shell("./kessai window correct-time --json > done.json")
            done = json.loads((checkout.root / "done.json").read_text())
            assert done["skew_ms"] == pytest.approx(1000 * error_s, abs=HOUR_MS)
            wait_for_right_timestamps(sales)
            leader = small.leading(cluster).node
            cluster.kill([leader])
            cluster.start([leader])
            wait_for_right_timestamps(sales)
        finally:
            stop.set()
        for each in terminals:
            each.result()
        assert {each.response_code for each in sales} == {"00"}
        await_healthy(cluster)
        assert "nothing to do" in checkout.shell("./kessai window correct-time")
        assert "time-corrected" in checkout.shell("./kessai events --json")
        checkout.shell("./kessai pay --service point --type earn --amount 10 && ./kessai audit")
