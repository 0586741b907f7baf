"""Counts both kinds of wrong verdict on real processes: idle, beside busy loops and under a quota.

Each setting has ten healthy runs, and ten with an outage of over three times the limit.
The quota needs root, and the first setting an idle machine. Every setting needs an idle disk:
another program's writes can stall all nodes for over a second. That is a real outage, and it is
not measured as the machine's delay, so a healthy run then gets a FAIL.
"""

import json
import os
import re
import signal
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.deploy.runbooks import Checkout
from tests.waiting import until

pytestmark = [pytest.mark.soak, pytest.mark.alone]  # they need an idle machine and disk

OUTAGE_S = 3.2
QUOTA_CORES = 0.6
ALL = ("a1", "a2", "a3")
STEADY = "--terminals 40 --duration 10"
RAMP = "--terminals 100 --profile ramp --rate 20 --peak 200 --duration 12"
BASELINE = f"{STEADY} --rate 60"
LOADS = {
    "downtime": (f"{STEADY} --rate 40 --max-gap-ms 1000", ALL),
    "p99": (f"{STEADY} --rate 150 --max-p99-ms 100", ALL),
    "max-latency": (f"{STEADY} --rate 100 --max-wait-ms 1000", ALL[:2]),
    "ramp": (f"{RAMP} --min-rate 150 --max-gap-ms 1000", ALL[:2]),
    "ramp-baseline": (f"{RAMP} --baseline ramp.json", ALL),
    "baseline": (f"{BASELINE} --baseline steady.json", ALL),
    "baseline-other-seed": (f"{BASELINE} --seed 2 --baseline steady.json", ALL[:2]),
}
DRILLS = {
    "leader-killed": ("kill", "leader", "longest_gap_ms", "kill", ALL[:2]),
    "leader-paused": ("pause", "leader", "longest_gap_ms", "pause", ALL),
    "follower-paused": ("pause", "follower", "longest_wait_ms", "pause", ALL[:2]),
}


def create_quota(cleanup):
    """Create a cgroup with a CPU quota, and return the file by which a process joins it."""
    root = Path("/sys/fs/cgroup")
    is_v2 = (root / "cgroup.controllers").exists()
    group = (root if is_v2 else root / "cpu") / f"kessai-test-{os.getpid()}"
    group.mkdir()
    cleanup.callback(group.rmdir)
    cleanup.callback(until, lambda: not (group / "cgroup.procs").read_text())
    (group / ("cpu.max" if is_v2 else "cpu.cfs_quota_us")).write_text(f"{QUOTA_CORES * 1e5:.0f}")
    return group / "cgroup.procs"


@pytest.fixture(scope="module")
def baselines(tmp_path_factory):
    """Results from the idle machine, so that a slower setting looks like a regression."""
    with closing(Checkout(tmp_path_factory.mktemp("baselines"))) as checkout:
        checkout.shell("./kessai up -t one-site-3node")
        runs = {"steady.json": BASELINE, "ramp.json": RAMP}
        return {name: run_load(checkout, options) for name, options in runs.items()}


@pytest.fixture(scope="module", params=["idle", "busy", "quota"])
def setting(request):
    return request.param


@pytest.fixture(scope="module")
def checkout(setting, baselines, tmp_path_factory):
    with ExitStack() as cleanup:
        opened = Checkout(tmp_path_factory.mktemp(setting))
        if setting == "quota":
            opened.write_launcher(f"echo $$ > {create_quota(cleanup)} &&")
        if setting == "busy":
            for _ in os.sched_getaffinity(0):
                loop = cleanup.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
                cleanup.callback(loop.kill)
        for name, result in baselines.items():
            (opened.root / name).write_text(json.dumps(result))
        yield cleanup.enter_context(closing(opened))


def run_load(checkout, options, frozen=()):
    """Run a load test, freeze these nodes after its third second, and return its JSON."""
    command = ["./kessai", "load", "-t", "one-site-3node", "--json", *options.split()]
    pids = [checkout.cluster("one-site").pid(name) for name in frozen]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=checkout.root, text=True, **pipes) as load:
        assert any(re.match(r" +[3-5] s ", line) for line in load.stderr)
        with ExitStack() as outage:
            for pid in pids:
                outage.callback(os.kill, pid, signal.SIGCONT)
                os.kill(pid, signal.SIGSTOP)
            time.sleep(OUTAGE_S)
        return json.loads(load.communicate()[0])


def assert_right(result, setting, has_outage):
    missed = [each for each in result["measured_checks"] if each["status"] != "met"]
    print("verdict:", result["ruling"], result["reason"], missed)
    print("latency:", result["latency_breakdown"])  # the evidence does not outlast the test run
    healthy = {"pass"} if setting == "idle" else {"pass", "inconclusive"}
    assert result["ruling"] in ({"fail"} if has_outage else healthy)


@pytest.mark.parametrize("has_outage", [False, True], ids=["healthy", "outage"])
class TestOnlyAnOutageFails:
    @pytest.mark.parametrize("name", DRILLS)
    @pytest.mark.matrix(sample=4)
    def test_drill(self, checkout, setting, name, has_outage):
        fault, target, limit, outage, nodes = DRILLS[name]
        faults = [(outage, node) for node in nodes] if has_outage else [(fault, target)]
        steps = ", ".join(f'{{ do = "{do}", target = "{on}" }}' for do, on in faults)
        (checkout.root / "own.toml").write_text(
            f'title = "{name}"\ntopology = "one-site-3node"\nthresholds = {{ {limit} = 1000 }}\n'
            f'steps = [{{ do = "steady", for_s = 1 }}, {steps}, '
            f'{{ do = "hold", for_s = {OUTAGE_S} }}, "heal", {{ do = "steady", for_s = 1 }}]\n'
        )
        checkout.shell("./kessai drill run own.toml --rate 40 --json > result.json || true")
        (result,) = json.loads((checkout.root / "result.json").read_text())["runs"]
        assert_right(result, setting, has_outage)

    @pytest.mark.parametrize("name", LOADS)
    @pytest.mark.matrix(sample=8)
    def test_load(self, checkout, setting, name, has_outage):
        options, nodes = LOADS[name]
        checkout.shell("./kessai up -t one-site-3node")
        assert_right(run_load(checkout, options, nodes if has_outage else ()), setting, has_outage)
