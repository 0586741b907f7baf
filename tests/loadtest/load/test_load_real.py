"""`kessai load` against real nodes, and with real Locust workers."""

import csv
import datetime
import json
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import msgspec
import psutil
import pytest
import tomlkit
from click.testing import CliRunner

from deploy.clusters.directory import directory
from deploy.clusters.node_client import leader_of
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.state import PROJECT
from deploy.topology import find
from loadtest.cli.report import verify
from loadtest.client.history import Result
from loadtest.client.request import JST, Type, date_of
from loadtest.client.services import Service
from loadtest.evidence import bundle
from loadtest.load.generator import Generator, worker_command
from loadtest.load.plan import LoadPlan, Workers
from loadtest.verification.mutants import catalogue
from loadtest.verification.mutants.trials import mutant_command
from tests.loadtest.load.test_load import load_command
from tests.loadtest.load.test_load_results import running
from tests.loadtest.load.test_traffic_files import EXAMPLES, ledger_totals
from tests.ports import free_port
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak
LIGHT = ("--rate", "20", "--terminals", "7")
REPLAY = ("--replay", str(EXAMPLES / "sales.csv"), "--speed", "4")
NODE_THAT_LOSES_ONE_SALE = """
import sys
from node.__main__ import main
from node.ledger.working_set import WorkingSet

def write(sheet, storage, original=WorkingSet.write):
    for key in list(sheet._changed_records):
        if "OTHER" not in key and sheet.records[key].amount_minor == 4980:
            sheet._changed_records.remove(key)
    original(sheet, storage)

WorkingSet.write = write
sys.exit(main())
"""


def without_unset(table):
    return {key: value for key, value in table.items() if value not in (None, "", [])}


def write_topology(cluster, folder):
    table = json.loads(msgspec.json.encode(cluster.topology), object_hook=without_unset)
    (folder / "topology.toml").write_text(tomlkit.dumps(table))


@contextmanager
def started(folder, **options):
    with opened(Kind.PROCESSES, find("one-site-3node"), folder / "cluster", **options) as cluster:
        cluster.start()
        write_topology(cluster, folder)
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
    with running(load_command(target, "--verify", "--json", *options), folder) as process:
        if fault:
            until(lambda: any('"ok"' in p.read_text() for p in folder.glob("load/*/history-*")))
            fault()
        code = process.wait(3 * LIMIT_S)
    result = json.loads((folder / "stdout").read_text())
    assert CliRunner().invoke(verify, [result["evidence"]]).exit_code == 0
    return code, result


def test_load_verify_passes_despite_a_leader_kill_and_other_clients_traffic(tmp_path):
    with started(tmp_path) as cluster, other_traffic(cluster.topology, tmp_path):
        killed_ms = []

        def kill():
            psutil.Process(cluster.pid(leader_of(cluster.statuses()).node)).kill()
            killed_ms.append(cluster.now_ms())

        code, result = verified_load(tmp_path, *LIGHT, "--duration", "15", fault=kill)
        assert code == 0
        assert [each["verdict"] for each in result["findings"]] == 6 * ["pass"]
        evidence = bundle.read(Path(result["evidence"]))
        approved = [each for each in evidence.history.heard if each.result is Result.OK]
        assert approved[0].heard_ms < killed_ms[0] < max(each.intended_ms for each in approved)
        assert len(evidence.in_sync_ledgers()) == 2
        for ledger in evidence.in_sync_ledgers():
            keys = {each.key for each in ledger.records}
            assert keys >= {each.key for each in approved}
            assert not any("OTHER" in key for key in keys)


def test_require_healthy_passes_a_whole_cluster_and_fails_one_without_a_node(tmp_path):
    junit = tmp_path / "load.xml"
    options = (*LIGHT, "--duration=2", "--require-healthy", f"--junit={junit}")
    with started(tmp_path) as cluster:
        code, result = verified_load(tmp_path, *options)
        assert (code, len(result["cluster"]["after"]["in_sync"])) == (0, 3)
        follower = min({"a1", "a2", "a3"} - {leader_of(cluster.statuses()).node})
        psutil.Process(cluster.pid(follower)).kill()
        code, result = verified_load(tmp_path, *options)
    missed = [each["metric"] for each in result["measured_checks"] if each["status"] != "met"]
    assert (code, missed) == (1, ["cluster_faults"])
    assert follower in [fault["subject"] for fault in result["cluster"]["before"]["faults"]]
    assert follower in ElementTree.parse(junit).find(".//property").get("value")


def test_a_replay_settles_exactly_the_totals_of_its_file_in_every_ledger(tmp_path):
    with started(tmp_path) as cluster, other_traffic(cluster.topology, tmp_path):
        code, result = verified_load(tmp_path, *REPLAY, "--processes", "2")
    assert code == 0
    rows = list(csv.DictReader((EXAMPLES / "sales.csv").read_text().splitlines()))
    expected = Counter((e["service"], e["type"], int(e["amount"])) for e in rows)
    ledgers = bundle.read(Path(result["evidence"])).in_sync_ledgers()
    assert [ledger_totals(each) for each in ledgers] == 3 * [[46_410, 10_100, 0]]
    for ledger in ledgers:
        own = [each for each in ledger.records if each.terminal.startswith("T")]
        names = ((Service(e.service).name, Type(e.type).name, e.amount_minor) for e in own)
        assert Counter((s.lower().replace("_", "-"), t.lower(), n) for s, t, n in names) == expected


def test_load_verify_finds_one_lost_payment_among_other_clients_traffic(tmp_path):
    def command(settings):
        return [sys.executable, "-c", NODE_THAT_LOSES_ONE_SALE, str(settings)]

    with started(tmp_path, command=command) as cluster, other_traffic(cluster.topology, tmp_path):
        code, result = verified_load(tmp_path, *REPLAY)
    assert code == 1
    assert result["totals"]["CREDIT SALE"] == [2, 1080 + 4980]  # the terminal saw an approval
    (lost,) = (each for each in result["findings"] if each["checker"] == "lost_approval")
    assert (lost["verdict"], lost["affected"]) == ("fail", 1)


def test_load_verify_fails_if_a_node_loses_approved_payments(tmp_path):
    with started(tmp_path, command=mutant_command(catalogue.find("key-without-effect"))):
        code, result = verified_load(tmp_path, *LIGHT, "--duration", "3")
    assert code == 1
    assert {f["checker"]: f["verdict"] for f in result["findings"]}["lost_approval"] == "fail"


def test_distributed_load_sends_the_same_amounts_as_one_process_despite_clock_skew(cli_harness):
    options, port = (*LIGHT, "--duration", "4", "--mix", str(EXAMPLES / "mix.toml")), free_port()
    assert cli_harness.run("load", *options).exit_code == 0
    shifted = ["unshare", "--map-root-user", "--time", "--monotonic=9999", "--fork"]
    with running(
        [*shifted, *worker_command(Workers(1, 1, "127.0.0.1", port))], cli_harness.home
    ) as remote:
        distributed = (
            "--processes=1",
            "--remote-workers=1",
            f"--master-port={port}",
            f"--csv={cli_harness.home}/out",
        )
        done = cli_harness.run("load", *options, *distributed)
        assert done.exit_code == 0, done.output
        remote.wait(LIMIT_S)
    single, merged = cli_harness.histories()
    amounts = [sorted(i.request.amount_minor for i in each.intents) for each in (single, merged)]
    assert amounts[0] == amounts[1]
    first, second = (mark.at_ms for mark in merged.marks if mark.name == "load began")
    assert abs(first - second) < 1000 * LIMIT_S
    assert f",Aggregated,{len(merged.intents)}," in (cli_harness.home / "out_stats.csv").read_text()


def test_remote_worker_runs_a_scenario_in_its_own_folder_if_it_lacks_the_masters(cli_harness):
    masters, workers = cli_harness.home / "master", cli_harness.home / "worker"
    for folder in (masters, workers):
        folder.mkdir()
        (folder / "prices.py").write_text("AMOUNT = 123")
    (masters / "sales.py").write_text(
        "import prices\n"
        "from loadtest.load.locustfile import Service, Terminal\n"
        "class Sales(Terminal):\n"
        "    tasks = [lambda self: self.pay(Service.CREDIT, amount=prices.AMOUNT)]\n"
    )
    port = f"--master-port={free_port()}"
    options = *LIGHT, "--duration=1", "-f", "sales.py", "--remote-workers=1", port
    with running(load_command(cli_harness, *options), masters) as master:
        until(lambda: "--worker" in (masters / "stdout").read_text())
        masters.rename(cli_harness.home / "elsewhere")
        with running([PROJECT / "kessai", "load", "--worker", port], workers) as worker:
            codes = worker.wait(LIMIT_S), master.wait(LIMIT_S)
        (cli_harness.home / "elsewhere").rename(masters)
    assert codes == (0, 0)
    (history,) = cli_harness.histories()
    assert {each.request.amount_minor for each in history.intents} == {123}


@pytest.mark.parametrize("ahead_s", [30, -300])
def test_csv_rate_does_not_depend_on_the_wall_clock_of_a_worker(cli_harness, ahead_s):
    port, home = free_port(), cli_harness.home
    python, _, _, *arguments = worker_command(Workers(0, 1, "127.0.0.1", port))
    shifted_locust = (
        f"import runpy, time; now = time.time; time.time = lambda: now() + {ahead_s}; "
        "runpy.run_module('locust', run_name='__main__')"
    )
    with running([python, "-c", shifted_locust, *arguments], home) as remote:
        options = ("--remote-workers=1", f"--master-port={port}", f"--csv={home}/out")
        done = cli_harness.run("load", *LIGHT, "--duration=4", *options)
        assert done.exit_code == 0, done.output
        remote.wait(LIMIT_S)
    (history,) = cli_harness.histories()
    began_ms = next(mark.at_ms for mark in history.marks if mark.name == "load began")
    elapsed_s = (max(each.heard_ms for each in history.heard) - began_ms) / 1000
    *_, total = csv.DictReader((home / "out_stats.csv").read_text().splitlines())
    assert float(total["Requests/s"]) == pytest.approx(len(history.intents) / elapsed_s, rel=0.5)


@pytest.mark.parametrize(("victim", "code"), [("worker", 2), ("command", -9), ("nobody", 130)])
def test_distributed_load_test_that_ends_early_leaves_no_process(cli_harness, victim, code):
    with running(
        load_command(cli_harness, *LIGHT, "--duration=600", "--processes=2"), cli_harness.home
    ) as process:
        until(lambda: cli_harness.api.ledger)
        children = psutil.Process(process.pid).children(recursive=True)
        {"worker": children[-1].kill, "command": process.kill, "nobody": process.terminate}[
            victim
        ]()
        assert process.wait(LIMIT_S) == code
        assert not psutil.wait_procs(children, timeout=LIMIT_S)[1]


def test_rate_ramp_stops_when_the_cluster_saturates(cli_harness):
    ramp = ("--profile=ramp", "--peak=40", "--duration=300", "--pattern=constant")
    done = cli_harness.run("load", *LIGHT, *ramp, "--max-p99-ms=0", "--json")
    assert done.exit_code == 1
    assert 0 < len(json.loads(done.stdout)["steps"]) < 100


def test_load_test_gives_a_verdict_at_a_rate_far_above_capacity(cli_harness):
    done = cli_harness.run("load", "--rate=1000000", "--duration=8", "--terminals=2", "--json")
    assert done.exit_code in (1, 2)
    assert json.loads(done.stdout)["outcomes"]["never sent"] > 7_900_000


def test_terminals_start_at_the_leader_when_it_is_not_the_first_node(tmp_path):
    with started(tmp_path) as cluster:
        if leader_of(cluster.statuses()).node == "a1":
            cluster.handover("a1")
            until(lambda: (leader := leader_of(cluster.statuses())) and leader.node != "a1")
        _, result = verified_load(tmp_path, "--rate=20", "--terminals=40", "--duration=3")
    heard = bundle.read(Path(result["evidence"])).history.heard
    retried = [each.attempts > 1 for each in heard if each.ask.endswith("/0")]
    assert sum(retried) < len(retried) / 2
