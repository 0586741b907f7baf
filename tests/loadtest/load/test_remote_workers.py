"""A load test whose master, two workers and cluster each have their own network namespace."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from loadtest.cli.load_options import LOCUST_PORT
from loadtest.cli.report import verify
from loadtest.client.history import Result
from loadtest.evidence import bundle
from loadtest.load.generator import worker_command
from loadtest.load.plan import Workers
from tests.loadtest.load.test_load import load_command
from tests.loadtest.load.test_load_real import LIGHT, REPLAY
from tests.loadtest.load.test_load_results import running
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

ADDRESSES = {
    "cluster": "198.18.0.1",
    "master": "198.18.0.2",
    "w1": "198.18.0.3",
    "w2": "198.18.0.4",
}
WORKERS = ("w1", "w2")
RUN_CLUSTER = """
import sys
from pathlib import Path
from deploy.local.processes import ProcessCluster
from deploy.topology import find
from tests.loadtest.load.test_load_real import write_topology
from tests.waiting import LIMIT_S

folder = Path(sys.argv[1])
with ProcessCluster(find(str(folder / "source.toml")), folder / "cluster", owned=True) as cluster:
    cluster.start(wait_s=LIMIT_S)
    write_topology(cluster, folder)
    print(cluster.topology.tls, flush=True)
    sys.stdin.read()
"""
WORKER_THAT_LOSES_A_MESSAGE = """
from locust.runners import WorkerRunner
from loadtest.load.distributed import messages
from loadtest.load.planned import Terminal

def send_message(runner, kind, data=None, send=WorkerRunner.send_message, lost=[]):
    if kind == messages.HISTORY and data and not lost:
        lost.append(data)
    else:
        send(runner, kind, data)

WorkerRunner.send_message = send_message
"""
WORKER_OF_ANOTHER_RELEASE = """
from locust.runners import WorkerRunner
from loadtest.load.distributed import messages
from loadtest.load.planned import Terminal

def send_message(runner, kind, data=None, send=WorkerRunner.send_message):
    send(runner, kind, {release!r} if kind == messages.PLAN else data)

WorkerRunner.send_message = send_message
"""


@contextmanager
def holding(command):
    """Run a command that prints a line when it is ready, and exits when its input closes."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=PROJECT, **pipes) as process:
        line = process.stdout.readline()
        assert line, f"{shlex.join(command)} failed"
        yield process.pid, line.strip()


class Lan:
    """Hosts on a bridge. The namespaces have no names, and disappear with their last process."""

    def __init__(self, stack):
        hold = ["--net", "sh", "-c", "echo && exec cat"]
        self.pids = {
            "switch": stack.enter_context(holding(["unshare", "--map-root-user", *hold]))[0]
        }
        self.ip("switch", "link add lan up type bridge")
        for host, address in ADDRESSES.items():
            self.pids[host], _ = stack.enter_context(holding(self.on("switch", "unshare", *hold)))
            cable = f"type veth peer name eth0 netns {self.pids[host]}"
            self.ip("switch", f"link add {host}-port up master lan {cable}")
            self.ip(
                host, "link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up"
            )

    def on(self, host, *command):
        enter = [
            "nsenter",
            f"--target={self.pids[host]}",
            "--user",
            "--net",
            "--preserve-credentials",
        ]
        return [*enter, *command]

    def ip(self, host, *lines):
        subprocess.run(
            self.on(host, "ip", "-batch", "-"), input="\n".join(lines), text=True, check=True
        )

    def processes_on(self, *hosts):
        """Return the live processes in these hosts' namespaces, except those that hold them."""
        namespaces = {namespace_of(self.pids[host]) for host in hosts}
        others = set(psutil.pids()) - set(self.pids.values())
        return [pid for pid in others if namespace_of(pid) in namespaces]


def namespace_of(pid):
    try:
        return Path(f"/proc/{pid}/ns/net").readlink()
    except OSError:  # it has exited, or belongs to another user
        return None


@pytest.fixture
def lan(tmp_path):
    """Yield the network, with a running cluster whose topology is in `tmp_path`."""
    source = (PROJECT / "deploy/topologies/one-site-3node.toml").read_text()
    source = source.replace('"one-site"', '"on-lan"')  # not a name that `kessai down` has marked
    (tmp_path / "source.toml").write_text(source.replace("127.0.0.1", ADDRESSES["cluster"]))
    with ExitStack() as stack:
        lan = Lan(stack)
        command = lan.on("cluster", sys.executable, "-c", RUN_CLUSTER, str(tmp_path))
        _, lan.certificates = stack.enter_context(holding(command))
        yield lan


@contextmanager
def distributed_load(lan, folder, *options, locustfile=None):
    """Start `kessai load --verify`, and each worker with the command that it prints."""
    target = SimpleNamespace(topology=str(folder / "topology.toml"), home=folder)
    options += ("--verify", "--json", "--remote-workers=2", f"--master-host={ADDRESSES['master']}")
    with ExitStack() as stack:
        master = stack.enter_context(
            running(lan.on("master", *load_command(target, *options)), folder)
        )

        def find_command():
            assert master.poll() is None
            return re.search(r"^  (.* --worker .*)\n", (folder / "stderr").read_text(), re.M)

        command = shlex.split(until(find_command, "the workers' command is printed")[1])
        if locustfile:
            command = worker_command(Workers(0, 2, ADDRESSES["master"], LOCUST_PORT))
            command[command.index("-f") + 1] = str(locustfile)
        shell = ["env", f"--chdir={PROJECT}", f"KESSAI_TLS={lan.certificates}/gateway"]
        workers = {}
        for host in WORKERS:
            (folder / host).mkdir()
            workers[host] = stack.enter_context(
                running(lan.on(host, *shell, *command), folder / host)
            )
        yield master, workers
        until(lambda: not lan.processes_on("master", *WORKERS), "nothing is left running")


def has_approvals(folder):
    return any('"ok"' in each.read_text() for each in folder.glob("load/*/history-load.ndjson"))


@pytest.mark.parametrize("traffic", [(*LIGHT, "--duration=5"), REPLAY], ids=["steady", "replay"])
def test_ledgers_hold_the_payments_of_both_remote_workers(lan, tmp_path, traffic):
    with distributed_load(lan, tmp_path, *traffic) as (master, workers):
        assert master.wait(LIMIT_S) == 0
        assert [each.wait(LIMIT_S) for each in workers.values()] == [0, 0]
    result = json.loads((tmp_path / "stdout").read_text())
    assert {each["verdict"] for each in result["findings"]} == {"pass"}
    assert CliRunner().invoke(verify, [result["evidence"]]).exit_code == 0
    evidence = bundle.read(Path(result["evidence"]))
    approved = {each.key for each in evidence.history.heard if each.result is Result.OK}
    assert {int(key.split(".")[0][-1]) % 2 for key in approved} == {0, 1}  # a worker's terminals
    assert [approved <= {e.key for e in each.records} for each in evidence.ledgers] == 3 * [True]


@pytest.mark.parametrize("fault", ["killed", "link cut", "cut off from the master only"])
def test_lost_worker_ends_the_run_with_status_2_and_leaves_nothing(lan, tmp_path, fault):
    with distributed_load(lan, tmp_path, *LIGHT, "--duration=1h") as (master, workers):
        until(lambda: has_approvals(tmp_path), "the load has begun")
        if fault == "killed":
            workers["w2"].kill()
        elif fault == "link cut":
            lan.ip("switch", "link set w2-port down")
        else:
            lan.ip("w2", f"route add blackhole {ADDRESSES['master']}")
        assert master.wait(LIMIT_S) == 2
        workers["w1"].wait(LIMIT_S)
        assert workers["w2"].wait(LIMIT_S) != 0
    reason = (tmp_path / "stderr").read_text().strip().splitlines()[-1]
    assert re.match(r"Error: worker \S+ was lost: no heartbeat", reason)
    assert fault == "killed" or "master was lost" in (tmp_path / "w2/stderr").read_text()
    (verdict,) = tmp_path.glob("load/*/verdict.json")
    sealed = json.loads(verdict.read_text())
    assert sealed["ruling"] == "inconclusive"
    assert "was lost" in sealed["unfinished"]


def test_run_has_no_verdict_if_part_of_a_workers_history_is_lost(lan, tmp_path):
    lossy = tmp_path / "lossy.py"
    lossy.write_text(WORKER_THAT_LOSES_A_MESSAGE)
    with distributed_load(lan, tmp_path, *LIGHT, "--duration=3", locustfile=lossy) as (master, _):
        assert master.wait(LIMIT_S) == 2
    assert re.search(r"history of worker \S+ is incomplete", (tmp_path / "stderr").read_text())


def test_worker_of_another_release_is_refused(lan, tmp_path):
    other = tmp_path / "other.py"
    other.write_text(WORKER_OF_ANOTHER_RELEASE.format(release="9.9"))
    with distributed_load(lan, tmp_path, *LIGHT, "--duration=1", locustfile=other) as (master, _):
        assert master.wait(LIMIT_S) == 2
    assert re.search(r"worker \S+ runs Kessai 9\.9", (tmp_path / "stderr").read_text())
    assert not has_approvals(tmp_path)


def test_worker_without_a_route_to_the_cluster_does_not_fail_the_cluster(lan, tmp_path):
    lan.ip("w2", f"route add blackhole {ADDRESSES['cluster']}")
    with distributed_load(lan, tmp_path, *LIGHT, "--duration=3") as (master, _):
        assert master.wait(LIMIT_S) == 2
    assert f"cannot reach any node at {ADDRESSES['cluster']}:" in (tmp_path / "stderr").read_text()
    assert not has_approvals(tmp_path)
