"""Built-in drills, host faults and Prometheus checks on seven hosts with sites east and west."""

import json
import subprocess
import time
from contextlib import ExitStack

import pytest
import tomlkit

from loadtest.drills.definition.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, STAGING, Lab
from tests.deploy.hosts.test_commands import control
from tests.deploy.monitoring import tools
from tests.loadtest.drills.test_site_roles import with_other_names
from tests.waiting import TIMED, until

pytestmark = pytest.mark.soak
RUN = ("drill", "run", "--on=ssh", "--rate=5", "--confirm=staging")
LEFTOVERS = (
    "ls /run/kessai-fault /run/kessai-node-faults 2>/dev/null | grep -v -e : -e '^$'; "
    "nft list tables; ip -o link | grep kdelay; systemctl list-timers -q 'kessai-*'"
)
PROMETHEUS = "127.0.0.1:9090"  # in the lab's own network namespace
SPEED_THRESHOLDS = ("longest_gap_ms", "longest_wait_ms", "p99_ms", "p50_ratio", "failed")
ALERT_DRILL = f"""
title = "A lost node pages"
steps = [
  {{ do = "steady", for_s = 1 }},
  {{ do = "kill", target = "standby-node" }},
  {{ do = "alert-fires", name = "KessaiTargetDown", labels.job = "staging/kessai-node" }},
  "heal",
  {{ do = "alert-clears", name = "KessaiTargetDown", labels.job = "staging/kessai-node" }},
  "whole",
  {{ do = "steady", for_s = 1 }},
]
[prometheus]
url = "http://{PROMETHEUS}"
no_data_s = 60
abort = [{{ query = 'sum(up{{job="staging/kessai-node"}})', below = MINIMUM }}]
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("hosts")) as lab:
        lab.install(with_other_names(STAGING.read_text()) + ("" if TIMED else RELAXED_TIMINGS))
        yield lab


@pytest.fixture
def lab(installed):
    installed.await_healthy()
    yield installed
    installed.kessai("drill", "stop")


def leftovers(lab):
    return "".join(lab.on(host, LEFTOVERS, check=False).stdout for host in lab.addresses)


def run_drill(lab, name):
    """Run a drill on the hosts, and return its only run's JSON result."""
    done = lab.kessai(*RUN, name, "--json", check=False)
    assert done.returncode < 3, done.stdout + done.stderr
    print(done.stderr)
    return json.loads(done.stdout)["runs"][0]


@pytest.mark.parametrize(
    "name", ["site-switch", "clock-wrong", "follower-slow-disk", "intersite-slow"]
)
def test_built_in_drill_passes_on_sites_east_and_west(lab, name):
    if not TIMED:  # the steps are the built-in ones, but a busy machine has no speed to assert
        drill = tomlkit.parse(path_of(name).read_text())
        for key in SPEED_THRESHOLDS:
            drill["thresholds"].pop(key, None)
        name += ".toml"
        (lab.folder / name).write_text(tomlkit.dumps(drill))
    clock_base_s = time.time() - time.monotonic()
    assert run_drill(lab, name)["ruling"] == "pass"
    assert time.time() - time.monotonic() == pytest.approx(clock_base_s, abs=30)
    assert not leftovers(lab)


def test_hosts_repair_disk_clock_and_latency_faults_by_themselves(lab):
    script = """
        import subprocess, time
        from deploy.clusters.interface import Delay
        from node.storage.faults import DiskFault

        def connect_s():
            started = time.monotonic()
            socket.create_connection(("tokyo-1", 7101)).close()
            return time.monotonic() - started

        cluster.require_drills_allowed()
        cluster.set_clock("pay-1b", 3600)
        until(lambda: cluster.clock_is_offset("pay-1b", 3600))
        assert abs(int(subprocess.check_output(["ssh", "osaka-1", "date +%s"])) - time.time()) < 600
        slow = [Delay("terminals", "site:east", 200), Delay("site:east", "terminals", 200)]
        cluster.set_network(slow)
        assert connect_s() >= 0.4
        assert all(map(cluster.impairment_hit, slow))
        cluster.repair_after_s = 5
        cluster.set_network(slow[:1])
        cluster.set_clock("pay-1b", 1800)
        cluster.set_disk("pay-2b", DiskFault(slow_sync_ms=50))
        until(lambda: cluster.clock_is_offset("pay-1b", 0))
    """
    control(lab, script, "topology.toml")
    until(lambda: not leftovers(lab))


def test_plan_for_all_drills_omits_none_because_of_a_name(lab):
    done = lab.kessai(*RUN, "--all", "--dry-run", "--json")
    planned = set(json.loads(done.stdout)["steps"])
    assert {"active-isolated", "intersite-cut", "leader-slow-disk", "standby-node-loss"} <= planned
    assert not {"capacity", "postgres-switchover", "leader-full-disk"} & planned
    assert "unknown site" not in done.stderr


@pytest.fixture
def prometheus(lab):
    """Prometheus with the shipped configuration and rules, but shorter intervals."""
    lab.kessai("monitoring")
    for name, old, new in (("prometheus.yml", "15s", "2s"), ("rules.yml", "for: 2m", "for: 2s")):
        file = lab.folder / "monitoring" / name
        file.write_text(file.read_text().replace(old, new))
    command = lab.command(
        tools.find("prometheus"),
        *("--config.file=monitoring/prometheus.yml", f"--web.listen-address={PROMETHEUS}"),
        *("--storage.tsdb.path=tsdb", "--log.level=error"),
    )
    with ExitStack() as stack:
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
        yield process


def test_drill_requires_an_alert_and_aborts_on_a_query(lab, prometheus):
    for minimum in (1, 6):
        (lab.folder / f"{minimum}.toml").write_text(ALERT_DRILL.replace("MINIMUM", str(minimum)))

    def await_ready():
        until(lambda: not lab.kessai(*RUN, "6.toml", "--dry-run", check=False).returncode)

    await_ready()
    assert run_drill(lab, "1.toml")["ruling"] == "pass"
    await_ready()
    aborted = run_drill(lab, "6.toml")
    assert aborted["ruling"] == "fail"
    assert "below 6" in aborted["broken"]
    assert not leftovers(lab)
    prometheus.kill()
    refused = lab.kessai(*RUN, "1.toml", check=False)
    assert refused.returncode == 3
    assert PROMETHEUS in refused.stderr
