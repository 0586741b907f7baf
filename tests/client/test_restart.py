"""A client across restarts, forks and event loops."""

import asyncio
import os
import random
import subprocess
import sys

import pytest

import kessai
from kessai import AsyncClient, Client, RetryPolicy
from kessai_client.node_cache import NodeCache
from tests.client.test_client import CARD, PATIENT
from tests.loadtest.fake_api import FakeSettlementApi
from tests.ports import free_addresses

BRIEF = RetryPolicy(deadline_ms=300)


@pytest.fixture
def fake():
    with FakeSettlementApi(lists_nodes=True, cluster_id="c1") as fake:
        yield fake


@pytest.fixture
def connect(fake, tmp_path):
    def connect(kind=Client, address=fake.endpoints[0], retry=PATIENT):
        return kind(address, merchant="M1", terminal="T1", journal=tmp_path, retry=retry)

    return connect


def sale(client, amount=1):
    with client:
        return client.sale(amount, CARD)


@pytest.mark.parametrize("resumes", [False, True])
def test_restarted_client_finds_other_nodes_while_its_seed_is_down(connect, fake, resumes):
    """A restarted client uses its cached node list if its one configured address is down."""
    key = sale(connect()).key
    fake.stop(0)
    fake.leader = 2
    with connect() as client:
        assert (client.resume(key) if resumes else client.sale(2, CARD)).approved
    assert fake.received[-1][0] == 2


def test_cached_nodes_are_not_used_if_the_client_has_a_different_seed_address(connect):
    """A cached node list is ignored once the client is configured with another address."""
    sale(connect())
    with pytest.raises(kessai.UnavailableError):
        sale(connect(address=free_addresses(1), retry=BRIEF))


def test_remembered_nodes_are_not_used_once_they_belong_to_another_cluster(connect, fake):
    sale(connect())
    fake.stop(0)
    fake.leader, fake.cluster_id = 2, "c2"
    with pytest.raises(kessai.UnavailableError):
        sale(connect())
    assert len(fake.ledger) == 1


def test_damaged_node_cache_is_replaced(connect, fake, tmp_path):
    file = tmp_path / "T1.nodes.json"
    file.write_text("{")
    sale(connect())
    cache, intact, rng = NodeCache(file, fake.endpoints[:1]), file.read_bytes(), random.Random(1)
    assert cache.load().nodes.endpoints == fake.endpoints
    for _ in range(100):
        file.write_bytes(intact[: rng.randrange(len(intact) - 1)] + rng.randbytes(1))
        assert cache.load() is None


def test_unwritable_node_cache_does_not_stop_payments(connect, tmp_path):
    (tmp_path / "T1.nodes.json").mkdir()
    assert sale(connect()).approved
    assert list(tmp_path.glob("T1.nodes.json.*")) == []


def test_async_client_can_be_reused_across_successive_event_loops(connect, fake):
    client = connect(AsyncClient)
    keys = [asyncio.run(client.sale(yen, CARD)).key for yen in (1, 2, 3)]
    assert (list(fake.ledger), asyncio.run(client.pending())) == (keys, [])
    asyncio.run(client.close())


def test_async_client_refuses_a_second_open_loop_before_journaling(connect):
    """Using an async client from two live event loops fails before any payment is recorded."""
    client = connect(AsyncClient)
    with asyncio.Runner() as first:
        first.run(client.sale(1, CARD))
        with pytest.raises(kessai.ConfigurationError, match="event loop"):
            asyncio.run(client.sale(2, CARD))
        assert len(first.run(client.recent())) == 1
        first.run(client.close())


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("cause", ["closed", "fork"])
def test_closed_or_forked_client_raises_without_writing_to_the_journal(
    connect, tmp_path, monkeypatch, kind, cause
):
    def run(result):
        return asyncio.run(result) if kind is AsyncClient else result

    client = connect(kind)
    key = run(client.sale(1, CARD)).key
    journal = (tmp_path / "T1.ndjson").read_bytes()
    with monkeypatch.context() as patch:
        if cause == "closed":
            run(client.close())
        else:
            patch.setattr(os, "getpid", lambda: -1)
        for method, *arguments in (("sale", 2, CARD), ("resume", key), ("reverse", key)):
            with pytest.raises(kessai.ConfigurationError, match=cause):
                run(getattr(client, method)(*arguments))
    run(client.close())
    assert (tmp_path / "T1.ndjson").read_bytes() == journal


def test_forked_child_can_use_a_client_only_if_the_parent_never_used_it(fake, tmp_path):
    script = """
import os, sys, kessai
client = kessai.Client(sys.argv[1], merchant="M1", terminal="T1", journal=".")
for amount in (1, 3):
    if os.fork() == 0:
        try:
            with client:
                client.sale(amount, "tok-0001")
        except kessai.ConfigurationError:
            print("refused", amount, flush=True)
        os._exit(0)
    os.wait()
    client.sale(amount + 1, "tok-0001")
"""
    command = [sys.executable, "-c", script, fake.endpoints[0]]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert (output, len(fake.ledger)) == ("refused 3\n", 3)
