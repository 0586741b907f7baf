"""etcd as a benchmark peer, and the round trip between the sites."""

import json
import subprocess
import sys

import pytest
from aetcd import rpc
from msgspec.structs import replace

from deploy.state import PROJECT
from deploy.topology import find
from kessai_wire import settlement_pb2 as pb
from loadtest.bench import clusters, etcd_peer
from loadtest.bench.rounds import Benchmark, Case, Mode, Schedule
from loadtest.stress.closed_loop import BenchError, requests


def test_each_sale_is_an_etcd_put_if_absent_under_its_own_key():
    sales = requests(2)
    sale = next(sales)
    first, *others = (
        rpc.TxnRequest.FromString(etcd_peer.encode_transaction(each))
        for each in (sale, next(sales), next(sales))
    )
    (condition,), (operation,) = first.compare, first.success
    assert (condition.target, condition.create_revision) == (rpc.Compare.CREATE, 0)
    assert condition.key == operation.request_put.key
    assert pb.SettleRequest.FromString(operation.request_put.value) == sale
    assert len({each.compare[0].key for each in (first, *others)}) == 3


@pytest.mark.parametrize("succeeded", [True, False])
def test_only_a_successful_etcd_transaction_counts_as_an_approval(succeeded):
    reply = etcd_peer.decode_result(rpc.TxnResponse(succeeded=succeeded).SerializeToString())
    assert (reply.outcome == pb.OUTCOME_APPROVED) is succeeded


def test_etcd_benchmark_delays_witness_links_only_if_a_round_trip_time_is_set():
    """The etcd benchmark adds network delay to the third location only if sites are distant."""
    assert len(etcd_peer.witness_delays(replace(find("renewed-3node"), rtt_ms=8))) == 4
    assert not etcd_peer.witness_delays(find("renewed-3node"))


@pytest.mark.soak
def test_real_etcd_stores_new_sales_and_rejects_a_repeated_one(tmp_path, monkeypatch):
    """The etcd used for benchmark comparison stores each sale once, as Kessai does."""
    monkeypatch.setattr(clusters, "STATE", tmp_path)
    target = clusters.etcd_target("etcd", find("one-site-3node"), print)
    cases, schedule = [Case(Mode.UNARY, 2)], Schedule(2, 0.5, 0, idle_s=0.1)
    (found,) = Benchmark([target], cases, None, schedule, print).run().comparisons
    assert [set(each.cpu_us) for each in found.rounds["etcd"]] == [
        {"leader", "followers", "client"}
    ] * 2
    sale = next(requests())
    monkeypatch.setattr("loadtest.bench.rounds.requests", lambda _: iter(lambda: sale, None))
    with pytest.raises(BenchError, match="the key exists"):
        Benchmark([target], cases, None, schedule, print).run()
    assert not list(tmp_path.glob("runs/bench-*"))


@pytest.mark.soak
def test_round_trip_option_delays_etcd_the_cluster_and_its_baseline():
    """`kessai bench --rtt-ms 100` makes median latency at least 100 ms for etcd and Kessai."""
    options = "-t renewed-3node --etcd --rtt-ms 100 --mode rate --rate 10 --rounds 1 --seconds 1"
    command = [sys.executable, PROJECT / "kessai.py", "bench", *options.split(), "--warm-up", "0"]
    output = subprocess.run(
        [*command, "--baseline", PROJECT, "--json"], stdout=subprocess.PIPE, check=True
    )
    rounds = json.loads(output.stdout)["comparisons"][0]["rounds"]
    delayed = [name for name, (each,) in rounds.items() if name != "echo" and each["p50_ms"] >= 100]
    assert delayed == ["3 etcd members, 100 ms apart", "6 replicas, baseline", "6 replicas"]


@pytest.mark.soak
def test_fsync_option_delays_the_cluster_and_its_baseline():
    """A payment needs a commit and then a high-water record."""
    options = "-t one-site-3node --fsync-ms 50 --mode rate --rate 5 --rounds 1 --seconds 1"
    command = [sys.executable, PROJECT / "kessai.py", "bench", *options.split(), "--warm-up", "0.5"]
    output = subprocess.run(
        [*command, "--baseline", PROJECT, "--json"], stdout=subprocess.PIPE, check=True
    )
    result = json.loads(output.stdout)
    rounds = result["comparisons"][0]["rounds"]
    delayed = [name for name, (each,) in rounds.items() if name != "echo" and each["p50_ms"] >= 100]
    assert (delayed, result["added_fsync_ms"]) == (["3 replicas, baseline", "3 replicas"], 50)
