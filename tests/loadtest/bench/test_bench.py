"""The benchmark counts each response once, interleaves its targets, and rejects failed runs."""

import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import grpc
import grpc.aio
import psutil
import pytest
from click.testing import CliRunner

import loadtest.bench.clusters
from coordinator.tls.connections import dial
from deploy.state import PROJECT
from deploy.topology import FOLDER
from kessai_wire import settlement_pb2 as pb
from loadtest.bench import ledger
from loadtest.bench.output import as_json, as_text
from loadtest.bench.plot import as_svg
from loadtest.bench.rounds import (
    Benchmark,
    Case,
    Comparison,
    Measurement,
    Mode,
    Results,
    Schedule,
    Server,
    Target,
    measure,
)
from loadtest.bench.servers import REPLY, SERVICE
from loadtest.cli.bench.commands import bench
from loadtest.runs import preload
from loadtest.stress.closed_loop import SHED, BenchError, requests, run_streams, run_unary
from loadtest.stress.cpu_limit import cpu_limit
from loadtest.stress.open_loop import Arrival, OpenLoopClient
from loadtest.stress.overload import LeaderMonitor, recovery_time
from node.api.messages import settle_command
from node.api.server import build_server, listen
from node.storage import Store
from tests.deploy import small
from tests.node.api.fake_engine import FakeEngine
from tests.node.api.fake_server import api_channel
from tests.node.storage.parts import WAIT_S, opened, settle
from tests.waiting import LIMIT_S, until


@asynccontextmanager
async def serving(settle):
    method = grpc.unary_unary_rpc_method_handler(
        settle, pb.SettleRequest.FromString, pb.SettleReply.SerializeToString
    )
    handler = grpc.method_handlers_generic_handler(SERVICE, {"Settle": method})
    server = build_server((handler,), services=(), health=None, message_bytes=65536)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


async def test_benchmark_times_each_approval_once_and_counts_shed_requests_as_failed():
    seen = Counter()

    async def shed_every_other(request, context):
        seen[request.stan % 2] += 1
        return REPLY if request.stan % 2 else await context.abort(SHED)

    async with serving(shed_every_other) as address, dial(address) as channel:
        sample = await run_unary(channel, 8, 0.3)
    assert len(sample.latencies_ms) == seen[1] > 0
    assert sample.failed == seen[0] > 0


@pytest.mark.parametrize("case", [Case(Mode.UNARY, 2), Case(Mode.RATE, arrival_rate=100)], ids=str)
@pytest.mark.parametrize("code", [None, SHED, grpc.StatusCode.PERMISSION_DENIED])
async def test_benchmark_raises_an_error_if_no_request_is_approved(case, code):
    async def refuse(request, context):
        return await context.abort(code) if code else pb.SettleReply(outcome=pb.OUTCOME_DECLINED)

    async with serving(refuse) as address:
        with pytest.raises(BenchError):
            await measure(Server(address, {}), case, 0.1)


def test_benchmark_sales_use_terminal_ids_interleaved_with_the_preloaded_ones():
    """Benchmark sales are inserted all over a preloaded ledger's key range, not at its end."""
    sales = [settle_command(each) for each in islice(requests(4), 8)]
    assert len({each.key for each in sales}) == 8
    assert [each.terminal for each in sales[:4]] == [each.terminal for each in sales[4:]]
    for sale, number in zip(sales[:4], (0, 2500, 5000, 7500), strict=True):
        assert preload.sale(number).key < sale.key < preload.sale(number + 1).key


async def test_benchmark_stream_requests_are_approved_by_the_api_server():
    async with api_channel(FakeEngine()) as channel:
        sample = await run_streams(channel, 5, 0.3, streams=2)
    assert sample.latencies_ms
    assert not sample.failed


async def test_open_loop_client_sends_without_waiting_and_times_requests_from_their_schedule():
    """The fixed-rate benchmark client includes queueing time, avoiding coordinated omission."""
    release = asyncio.Event()

    async def hold(request, context):
        await release.wait()
        return REPLY

    async with serving(hold) as address, dial(address) as channel, asyncio.TaskGroup() as tasks:
        # The generator starts a second late.
        client = OpenLoopClient([[channel]], tasks, LIMIT_S)
        arrivals = await client.offer(100, time.perf_counter() - 1, 1.3)
        released_s = time.perf_counter()
        release.set()
    sent = [each for each in arrivals if each.attempts]
    assert 10 < len(sent) < len(arrivals)
    assert all(released_s <= each.scheduled_s + each.latency_s < float("inf") for each in sent)


async def test_open_loop_client_counts_refused_streams_as_shed_without_changing_node():
    """The benchmark counts an HTTP/2 REFUSED_STREAM as load shedding, not as a node failure."""
    peers = Counter()

    async def refuse(request, context):
        peers[context.peer()] += 1
        await context.abort(grpc.StatusCode.UNAVAILABLE, "Received RST_STREAM with error code 7")

    async with (
        serving(refuse) as address,
        dial(address) as first,
        dial(address) as second,
        dial(address) as other_node,
        asyncio.TaskGroup() as tasks,
    ):
        client = OpenLoopClient([[first, second], [other_node]], tasks, LIMIT_S, retries=1)
        await client.offer(100, time.perf_counter(), 0.2)
    assert client.errors == {SHED: peers.total()}
    assert len(peers) == 2


async def test_benchmark_client_retries_on_another_node_with_the_same_idempotency_key():
    refused, settled = set(), set()

    async def follower(request, context):
        refused.add(request.stan)
        await context.abort(grpc.StatusCode.UNAVAILABLE)

    async def leader(request, context):
        settled.add(request.stan)
        return REPLY

    async with (
        serving(follower) as a,
        serving(leader) as b,
        dial(a) as first,
        dial(b) as second,
        asyncio.TaskGroup() as tasks,
    ):
        client = OpenLoopClient([[first], [second]], tasks, LIMIT_S, retries=1)
        await client.offer(100, time.perf_counter(), 0.2)
    assert set() < refused <= settled


@pytest.mark.parametrize(
    ("windows", "expected"),
    [
        ("++++++++", 0.0),
        ("x+++s++++++++", 1.25),
        ("x+++++++", None),
        ("xxxxxxxx", None),
        ("........", None),
    ],
)
def test_overload_recovery_needs_two_seconds_of_timely_approvals(windows, expected):
    """The benchmark calls a cluster recovered from overload after two seconds of fast approvals."""
    kinds = {"+": [Arrival(0, 1, 0.1)], "s": [Arrival(0, 1, 0.9)], "x": [Arrival(0, 1)], ".": []}
    assert recovery_time([kinds[each] for each in windows]) == expected


def test_a_failover_is_one_leader_change_however_far_the_epoch_jumps():
    """The benchmark counts leader changes by events, not by the difference in term numbers."""
    monitor = LeaderMonitor(SimpleNamespace(node="a1", epoch=6), {})
    changes = []
    for role, epoch in [("follower", 6), ("leader", 18), ("leader", 18), ("follower", 25)]:
        monitor.sample({"a1": None, "a2": SimpleNamespace(node="a2", role=role, epoch=epoch)})
        changes.append(monitor.changes)
    assert changes == [0, 1, 1, 2]


def test_benchmark_leader_monitor_raises_an_error_if_no_node_reports():
    monitor = LeaderMonitor(SimpleNamespace(node="a1", epoch=6), {})
    monitor.sample({"a1": None})
    with pytest.raises(BenchError, match="no node reported"):
        _ = monitor.changes


def test_a_cpu_limit_pauses_a_busy_process_and_always_resumes_it():
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:
        try:
            process = psutil.Process(busy.pid)
            with cpu_limit([busy.pid], 0.001):
                until(lambda: process.status() == psutil.STATUS_STOPPED)
            assert process.status() != psutil.STATUS_STOPPED
        finally:
            busy.kill()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("isolate", "expected"),
    [(False, "echo b /b /echo"), (True, "echo /echo b /b b /b echo /echo")],
)
def test_benchmark_interleaves_rounds_and_starts_each_target_once_unless_isolated(
    isolate, expected
):
    """Benchmark targets take turns in each round, so drift in the machine affects all alike."""
    said, order = [], []

    def target(name):
        @contextmanager
        def start():
            order.append(name)
            yield ready
            order.append(f"/{name}")

        return Target(name, start)

    with loadtest.bench.clusters.echo_target().start() as ready:
        schedule = Schedule(2, 0.2, 0, isolate, idle_s=0.01)
        cases = [Case(Mode.STREAM, 2, streams=1)]
        results = Benchmark([target("echo"), target("b")], cases, None, schedule, said.append).run()
    assert " ".join(order) == expected
    assert [line.split(", ")[1] for line in said if "stream" in line] == ["echo", "b", "b", "echo"]
    counts = {name: len(each) for name, each in results.comparisons[0].rounds.items()}
    assert counts == {"unary echo": 2, "echo": 2, "b": 2}


def comparison(in_flight, rates):
    rounds = {
        name: [Measurement(rate, in_flight, 2 * in_flight, {}) for rate in each]
        for name, each in rates.items()
    }
    return Comparison(Case(Mode.UNARY, in_flight), rounds)


def test_benchmark_ratios_are_computed_per_round():
    results = Results([comparison(64, {"echo": (100, 200, 400), "3": (75, 100, 80)})])
    (ratio,) = as_json(results)["comparisons"][0]["ratios"]
    assert (ratio["of"], ratio["to"]) == ("3", "echo")
    assert ratio["rate"] == {"min": 0.2, "median": 0.5, "max": 0.75}
    assert "3 / echo  0.50 (0.20 to 0.75)" in "\n".join(as_text(results))


def test_benchmark_plot_puts_higher_throughput_right_and_higher_latency_up():
    svg = as_svg([comparison(64, {"<a&b>": (900,)}), comparison(1, {"<a&b>": (100,)})])
    root = ElementTree.fromstring(svg)
    low, high, *_ = root.findall(".//{*}circle")
    assert float(low.get("cx")) < float(high.get("cx"))
    assert float(low.get("cy")) > float(high.get("cy"))
    assert "<a&b>" in root.itertext()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--node-cpu 0.3", "--node-cpu needs --mode overload"),
        ("--stage-timing --plain", "--stage-timing cannot be combined"),
        ("--seconds nan", "--seconds"),
        ("--etcd --mode stream", "--etcd works with"),
        ("--rtt-ms 8 -t one-site-3node", "two sites"),
        ("--fsync-ms 5 --etcd", "slows only nodes"),
        ("--fsync-ms 5 -t postgres-two-sites", "disks of PostgreSQL"),
        ("--fsync-ms -1", "--fsync-ms"),
        ("--plot .", "not a writable file"),
    ],
)
def test_bench_command_refuses_invalid_options_with_a_usage_error(arguments, message):
    result = CliRunner().invoke(bench, arguments.split())
    assert result.exit_code == 2
    assert message in result.output


# --- a real cluster -------------------------------------------------------------------------------


@pytest.mark.soak
def test_bench_measures_a_real_cluster_and_the_no_op_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loadtest.bench.clusters, "STATE", tmp_path)
    file = tmp_path / "smoke.toml"
    file.write_text(small.on_free_ports(FOLDER / "one-site-3node.toml"))
    before = {child.pid for child in psutil.Process().children()}
    lengths = ["--rounds", "1", "--seconds", "1", "--warm-up", "0.2"]
    what = ["--topology", str(file), "--in-flight", "16", "--settled", "900"]
    result = CliRunner().invoke(bench, [*lengths, *what, "--json"])
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    empty, full = "3 replicas", "3 replicas, 900 payments"
    assert all(found["served_after_s"][name][0] > 0 for name in (empty, full))
    (comparison,) = found["comparisons"]
    assert [*comparison["rounds"]] == ["echo", empty, full]
    rounds = comparison["rounds"][empty] + comparison["rounds"][full]
    assert len(rounds) == 2
    assert all(each["rate"] > 0 for each in rounds)
    assert set(rounds[0]["cpu_us"]) == {"leader", "followers in a", "etcd", "client"}
    left = [each for each in psutil.Process().children() if each.status() != "zombie"]
    assert {each.pid for each in left} <= before
    assert not list(tmp_path.glob("runs/bench-*"))


@pytest.mark.soak
def test_bench_runs_the_overload_experiment_on_a_cluster_and_its_baseline(tmp_path, monkeypatch):
    """`kessai bench --mode overload` targets twice peak load and reports both builds' goodput."""
    monkeypatch.setattr(loadtest.bench.clusters, "STATE", tmp_path)
    options = "-t one-site-3node --mode overload --rounds 1 --seconds 1 --overload-seconds 5"
    options += " --warm-up 0 --node-cpu 0.2 --connections 8 --json"
    result = CliRunner().invoke(bench, [*options.split(), "--baseline", str(PROJECT)])
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)["overload"]
    assert list(found) == ["3 replicas, baseline", "3 replicas"]
    for (each,) in found.values():
        assert 0 < each["goodput"] <= each["offered"]
        assert each["target"] == 2 * each["peak"]
        assert each["leader_memory_mib"] > 10
    assert not list(tmp_path.glob("runs/bench-*"))


# --- a ledger made for measuring ------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_preloaded_ledger_equals_a_settled_one_and_keeps_each_disk_id(tmp_path: Path) -> None:
    """A benchmark's prefilled ledger is identical to one built by real payments.

    The ledger digest covers every row.
    """
    folders = [tmp_path / name for name in ("a1", "a2")]
    own = []
    for folder in folders:
        store, recovered = Store.open(folder, node="a1")
        store.bind_cluster("tokyo")
        store.close()
        own.append(recovered.meta.disk_id)
    ledger.fill([folder / "disk" for folder in folders], 1100)
    store, ear, _ = opened(tmp_path / "settled")
    entries = list(preload.log(1100))
    settle(store, ear, entries)
    settled = store.audit(0).result(WAIT_S)
    store.close()
    assert settled.records == 1100
    for folder, disk_id in zip(folders, own, strict=True):
        store, _, recovered = opened(folder)
        assert (recovered.meta.disk_id, recovered.meta.cluster_id) == (disk_id, "tokyo")
        found = store.audit(0).result(WAIT_S)
        assert (found.ledger_digest, found.chain_hash) == (
            settled.ledger_digest,
            settled.chain_hash,
        )
        assert (found.problem, store.prune_index) == ("", entries[-1].index)
        store.close()
