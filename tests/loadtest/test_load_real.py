"""`kessai load` against real nodes, and with real Locust workers."""

import datetime
import json
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec
import psutil
import pytest
import tomlkit
from click.testing import CliRunner

from deploy.clusters.directory import directory
from deploy.clusters.node_client import leader_of
from deploy.local.open import Kind, opened
from deploy.topology import find
from loadtest.cli.report import verify
from loadtest.client.request import JST, date_of
from loadtest.evidence import bundle
from loadtest.load.generator import Generator, worker_command
from loadtest.load.plan import LoadPlan, Workers
from loadtest.mutants import catalogue
from loadtest.mutants.trials import mutant_command
from tests.loadtest.test_load import typed
from tests.loadtest.test_load_results import running
from tests.loadtest.test_traffic_files import EXAMPLES, ledger_totals
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak
LIGHT = ("--rate", "20", "--terminals", "7")
REPLAY = ("--replay", str(EXAMPLES / "sales.csv"), "--speed", "4")


def without_unset(table):
    return {key: value for key, value in table.items() if value not in (None, "", [])}


@contextmanager
def started(folder, **options):
    with opened(Kind.PROCESSES, find("one-site-3node"), folder / "cluster", **options) as cluster:
        cluster.start()
        table = json.loads(msgspec.json.encode(cluster.topology), object_hook=without_unset)
        (folder / "topology.toml").write_text(tomlkit.dumps(table))
        yield cluster


@contextmanager
def other_traffic(topology, folder):
    """Yields once it has left earlier data. Its history is `other.ndjson`."""
    today, seconds = date_of(datetime.datetime.now(JST)), []
    history = str(folder / "other.ndjson")
    plan = LoadPlan("other", directory(topology), history, 10, 5, 1, "OTHER", today, 3600)
    with Generator(plan, folder / "other", seconds.append) as generator:
        until(lambda: seconds and seconds[-1].heard > 20)
        yield
        generator.check()


def verified_load(folder, *options, fault=None):
    target = SimpleNamespace(topology=str(folder / "topology.toml"), home=folder)
    with running(typed(target, "--verify", "--json", *options), folder) as process:
        if fault:
            until(lambda: any('"ok"' in p.read_text() for p in folder.glob("load/*/history-*")))
            fault()
        code = process.wait(3 * LIMIT_S)
    result = json.loads((folder / "stdout").read_text())
    assert CliRunner().invoke(verify, [result["evidence"]]).exit_code == 0
    return code, result


def test_verify_passes_beside_other_traffic_with_the_leader_killed(tmp_path):
    with started(tmp_path) as cluster, other_traffic(cluster.topology, tmp_path):
        leader = psutil.Process(cluster.pid(leader_of(cluster.statuses()).node))
        code, result = verified_load(tmp_path, *LIGHT, "--duration", "15", fault=leader.kill)
        assert code == 0
        assert [each["verdict"] for each in result["findings"]] == 6 * ["pass"]
        code, result = verified_load(tmp_path, *REPLAY, "--processes", "2")
    assert code == 0
    for ledger in bundle.read(Path(result["evidence"])).counting():
        assert ledger_totals(ledger) == [46_410, 10_100, 0]


def test_verify_fails_on_a_node_that_loses_payments(tmp_path):
    with started(tmp_path, command=mutant_command(catalogue.find("key-without-effect"))):
        code, result = verified_load(tmp_path, *LIGHT, "--duration", "3")
    assert code == 1
    assert {f["checker"]: f["verdict"] for f in result["findings"]}["lost_approval"] == "fail"


def test_workers_send_what_one_process_sends_even_on_another_clock(shop):
    options, port = (*LIGHT, "--duration", "4", "--mix", str(EXAMPLES / "mix.toml")), free_port()
    assert shop.run("load", *options).exit_code == 0
    shifted = ["unshare", "--map-root-user", "--time", "--monotonic=9999", "--fork"]
    with running(
        [*shifted, *worker_command(Workers(1, 1, "127.0.0.1", port))], shop.home
    ) as remote:
        distributed = ("--workers=1", "--away=1", f"--master-port={port}", f"--csv={shop.home}/out")
        done = shop.run("load", *options, *distributed)
        assert done.exit_code == 0, done.output
        remote.wait(LIMIT_S)
    single, merged = shop.histories()
    amounts = [sorted(i.request.amount_minor for i in each.intents) for each in (single, merged)]
    assert amounts[0] == amounts[1]
    first, second = (mark.at_ms for mark in merged.marks if mark.name == "load began")
    assert abs(first - second) < 1000 * LIMIT_S
    assert f",Aggregated,{len(merged.intents)}," in (shop.home / "out_stats.csv").read_text()


@pytest.mark.parametrize(("victim", "code"), [("worker", 2), ("command", -9), ("nobody", 130)])
def test_a_distributed_run_that_ends_early_leaves_no_process(shop, victim, code):
    with running(typed(shop, *LIGHT, "--duration=600", "--processes=2"), shop.home) as process:
        until(lambda: shop.centre.ledger)
        children = psutil.Process(process.pid).children(recursive=True)
        {"worker": children[-1].kill, "command": process.kill, "nobody": process.terminate}[
            victim
        ]()
        assert process.wait(LIMIT_S) == code
        assert not psutil.wait_procs(children, timeout=LIMIT_S)[1]


def test_a_ramp_stops_at_saturation(shop):
    ramp = ("--profile=ramp", "--peak=40", "--duration=300", "--pattern=constant")
    done = shop.run("load", *LIGHT, *ramp, "--max-p99-ms=0", "--json")
    assert done.exit_code == 1
    assert 0 < len(json.loads(done.stdout)["steps"]) < 100
