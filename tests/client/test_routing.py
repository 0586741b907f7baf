"""Routing when discovery fails or races, or an address leads somewhere else than before."""

import pytest

import kessai
from kessai import AsyncGateway, Gateway, RetryPolicy
from kessai_client import cluster, discovery
from kessai_client.discovery import detect_proxy, run_operation
from kessai_client.endpoints import Directory
from kessai_client.retry import AttemptFailed, Responded, Send
from kessai_client.transport import ChannelPool, run_call
from kessai_client.wire import AttemptResult
from tests.client.test_client import PATIENT, Awaitable
from tests.client.test_gateway import build
from tests.client.test_proxy import tunnel
from tests.loadtest.fake_api import FakeSettlementApi
from tests.ports import free_addresses

DOWN = AttemptResult(AttemptFailed(disconnected=True), code="UNAVAILABLE", detail="refused")
WRONG_NAME = AttemptResult(DOWN.event, code="UNAVAILABLE", detail="a is not in peer certificate")


@pytest.fixture
def fake():
    with FakeSettlementApi(lists_nodes=True, relays=True, cluster_id="c1") as fake:
        yield fake


@pytest.fixture
def channels():
    with ChannelPool() as channels:
        yield channels


def run_step(operation, channels):
    """Run the next call that `operation` yields."""
    call, within_ms = next(operation)
    run_call(call, channels, within_ms=within_ms)


def fail_step(step):
    """Give up the call of an operation's step without sending it."""
    call, _ = step
    call.begin()
    call.give_up()


def test_failed_node_discovery_keeps_the_addresses_from_a_concurrent_one(fake, channels, tmp_path):
    """A node discovery that fails does not erase the addresses that a parallel one found."""
    with tunnel(fake.endpoints[0]) as address:
        view = cluster.ClusterView(address, channels, PATIENT, None, tmp_path / "nodes.json")
        slow = view.connect()
        run_step(slow, channels)
        probe = next(slow)
        run_operation(view.connect(), channels)
        fail_step(probe)
        run_operation(slow, channels)
    assert view.nodes.endpoints == (address, *fake.endpoints)
    assert fake.endpoints[1] in (tmp_path / "nodes.json").read_text()


def test_client_uses_cached_nodes_without_another_probe_once_one_responds(fake, channels, tmp_path):
    """Once a cached node address responds, the client trusts the cached list without rechecking."""
    cache = tmp_path / "nodes.json"
    with (
        tunnel(fake.endpoints[0]) as address,
        Gateway(address, retry=PATIENT, node_cache=cache) as gateway,
    ):
        gateway.send(build())
    view = cluster.ClusterView(address, channels, PATIENT, None, cache)
    connect = view.connect()
    fail_step(next(connect))
    run_step(connect, channels)
    for step in connect:
        fail_step(step)
    assert view.nodes.endpoints == (address, *fake.endpoints)


def test_probe_retries_after_a_tls_name_mismatch_while_another_address_is_down():
    """A certificate name mismatch is retried even while the client's other address is down."""
    call, _ = next(discovery.probe(Directory(("down:1", "tunnel:1")), PATIENT))
    results = {"down:1": [DOWN] * 9, "tunnel:1": [WRONG_NAME, AttemptResult(Responded())]}
    action = call.begin()
    while action is not None:
        if isinstance(action, Send):
            action = call.on_attempt(results[action.endpoint].pop(0))
        else:
            action = call.on_timer()
    assert results["tunnel:1"] == []


def test_detect_proxy_assumes_a_proxy_if_no_address_responds(channels):
    """With no response from any address, the client assumes that it is behind a proxy."""
    nodes = Directory(tuple(free_addresses(1)))
    assert detect_proxy(nodes, channels, PATIENT).proxied


def test_detect_proxy_assumes_no_proxy_if_the_node_lacks_the_list_nodes_rpc(fake, channels):
    """A node of a release without the ListNodes RPC is assumed to be reached directly."""
    fake.lists_nodes = False
    assert not detect_proxy(Directory(fake.endpoints), channels, PATIENT).proxied


def test_nodes_are_probed_again_if_the_seed_leads_to_another_cluster(fake, monkeypatch, caplog):
    """If the configured address now leads to another cluster, payments go to that cluster.

    The new cluster lists the old one's addresses, as a second one behind a tunnel would.
    """
    monkeypatch.setattr(cluster, "REFRESH_INTERVAL_MS", 0)
    with FakeSettlementApi(lists_nodes=True, relays=True, cluster_id="c1") as remote:
        seed, remote.endpoints = remote.endpoints[0], fake.endpoints
        with Gateway(seed, retry=PATIENT.with_hedging(False)) as gateway:
            gateway.send(build())
            assert gateway.endpoints == (seed, *fake.endpoints)
            remote.cluster_id, remote.leader = "c2", 1
            assert gateway.send(build(stan=2)).key in remote.ledger
    assert fake.ledger == {}
    assert "c1" in caplog.text
    assert "c2" in caplog.text


def test_client_returns_to_its_seed_if_the_nodes_belong_to_another_cluster(fake, monkeypatch):
    """If the discovered nodes change cluster id, the client uses only its configured address."""
    monkeypatch.setattr(cluster, "REFRESH_INTERVAL_MS", 0)
    with FakeSettlementApi(lists_nodes=True, relays=True, leader=1, cluster_id="c1") as remote:
        seed, remote.endpoints, fake.leader = remote.endpoints[0], fake.endpoints, 1
        with Gateway(seed, retry=PATIENT.with_hedging(False)) as gateway:
            assert gateway.send(build()).key in fake.ledger
            fake.cluster_id = "c2"
            assert gateway.send(build(stan=2)).key in remote.ledger
            assert gateway.endpoints == (seed,)


def test_restarted_client_warns_of_a_recreated_cluster(fake, tmp_path, caplog):
    """The client logs a warning if the cluster's id differs from the one cached by its last run."""
    cache = tmp_path / "nodes.json"
    for stan, fake.cluster_id in enumerate(["c1", "", "c1", "c2"], start=1):
        assert caplog.text == ""
        with Gateway(fake.endpoints[0], retry=PATIENT, node_cache=cache) as gateway:
            gateway.send(build(stan=stan))
    assert "c2" in caplog.text


async def resume_until_settled(gateway):
    for _ in range(20):
        try:
            return await gateway.resume(build())
        except kessai.OutcomeUnknownError:
            continue
    pytest.fail("the payment was never settled")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("kind", [Gateway, AsyncGateway])
async def test_client_reconnects_if_the_load_balancer_picks_a_leaderless_node(fake, kind):
    """The client opens a new connection if its load balancer chose a node with no leader."""
    with (
        FakeSettlementApi(leader=None) as cut_off,
        tunnel(cut_off.endpoints[0], fake.endpoints[0]) as lb,
    ):
        gateway = Awaitable(kind(lb, proxy=True, retry=RetryPolicy(deadline_ms=500)))
        try:
            assert (await resume_until_settled(gateway)).key in fake.ledger
        finally:
            await gateway.close()


def test_client_retries_direct_node_addresses_after_a_call_through_the_proxy_fails(fake, channels):
    """If its proxy is down, the client pays via node addresses that were unreachable before."""
    with tunnel(fake.endpoints[0]) as address:
        view = cluster.ClusterView(address, channels, PATIENT, None, None)
        connect = view.connect()
        run_step(connect, channels)
        for step in connect:
            fail_step(step)
    assert view.nodes.proxied
    for step in view.call(build()):
        fail_step(step)
    retry = view.call(build())
    fail_step(next(retry))  # the proxy is still down
    run_operation(retry, channels)
    assert list(fake.ledger) == [build().key]
