"""`kessai drill run --on ssh` against seven hosts with systemd and sshd."""

import json
import time
from contextlib import contextmanager

import pytest
import tomlkit

from loadtest.drills.definition.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, STAGING, STAGING_HOSTS, Lab
from tests.deploy.hosts.payer import paying
from tests.loadtest.load.test_load_results import running
from tests.loadtest.load.test_traffic_files import EXAMPLES
from tests.waiting import LIMIT_S, TIMED, until

pytestmark = pytest.mark.soak
RUN = ("drill", "run", "--on=ssh", "-t", "topology.toml", "--rate=10")
CONFIRMED = (*RUN, "--confirm=staging")
PARTITION = '{ do = "cut-off", target = "leader", others = "peers" }'


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("hosts")) as lab:
        lab.install(STAGING.read_text() + ("" if TIMED else RELAXED_TIMINGS))
        yield lab


@pytest.fixture
def lab(installed):
    installed.await_healthy()
    yield installed
    installed.kessai("drill", "stop")


def faults(lab):
    script = "ls /run/kessai-fault; nft list tables"
    return "".join(lab.on(host, script).stdout for host in STAGING_HOSTS)


@contextmanager
def holding(lab, fault, *options):
    """Yields a drill's process once its fault is in place. It would hold it for ten minutes."""
    steps = f'[{{ do = "steady", for_s = 0 }}, {fault}, {{ do = "hold", for_s = 600 }}]'
    (lab.folder / "long.toml").write_text(f'title = "t"\nlongest_s = 900\nsteps = {steps}')

    def is_holding():
        assert process.poll() is None, (lab.folder / "stdout").read_text()
        status = f'{{"pid":{process.pid},"step":3}}'
        return any(status in each.read_text() for each in lab.state.glob("evidence/*/playing.json"))

    with running(lab.command("kessai", *CONFIRMED, "long.toml", *options), lab.folder) as process:
        until(is_holding)
        yield process


@pytest.mark.parametrize("name", ["leader-crash", "site-loss"])
def test_drill_on_hosts_passes_twice_while_other_clients_send_payments(lab, name):
    drill = tomlkit.parse(path_of(name).read_text())
    if not TIMED:
        del drill["thresholds"]["longest_gap_ms"], drill["thresholds"]["failed"]
    (lab.folder / f"{name}.toml").write_text(tomlkit.dumps(drill))
    with paying(lab):
        for options in ([], ["--junit=drills.xml", f"--mix={EXAMPLES / 'mix.toml'}"]):
            done = lab.kessai(*CONFIRMED, f"{name}.toml", "--json", *options)
            assert json.loads(done.stdout)["ruling"] == "pass"
            lab.await_healthy()
    assert "CONFIRMED" in lab.run("kessai", "verify", "latest").stdout
    lab.run("kessai", "report", "latest")
    assert "over SSH" in (lab.folder / "report.html").read_text()


def test_the_hosts_repair_a_partition_after_the_drill_is_killed(lab):
    with holding(lab, PARTITION, "--repair-after=30") as process:
        process.kill()
        killed = time.monotonic()
    assert "NETWORK" in faults(lab)
    for host in STAGING_HOSTS:
        lab.await_success(host, "test ! -e /run/kessai-fault/NETWORK")
    assert not TIMED or time.monotonic() - killed < 30 + 10  # polling seven hosts takes a while
    assert not faults(lab)
    lab.await_healthy()
    assert f"pid {process.pid}" in lab.json("drill", "stop")["stopped"]


def test_running_drill_blocks_a_second_drill_and_can_be_stopped(lab):
    with holding(lab, '{ do = "pause", target = "leader" }') as process:
        second = lab.kessai(*CONFIRMED, "site-loss", check=False)
        assert second.returncode == 3
        assert f"pid {process.pid}" in second.stderr
        lab.kessai("drill", "stop")
        assert not faults(lab)
        assert process.wait(LIMIT_S) == 2


def test_outage_aborts_the_drill_and_its_faults_are_repaired(lab):
    both_sites = '{ do = "kill", target = "active-site", also = ["standby-site"] }'
    with holding(lab, both_sites, "--abort-after=8") as process:
        assert process.wait(3 * LIMIT_S) == 1
    assert "(--abort-after)" in (lab.folder / "stdout").read_text()
    assert lab.json("drill", "stop") == {"stopped": None, "repaired": {}}


def test_drill_does_not_start_without_confirmation_and_every_hosts_consent(lab):
    """A drill on live hosts needs `--confirm`, and a `drills-allowed` file on every host."""
    before = set(lab.state.glob("evidence/*"))
    assert "kill leader (now " in lab.kessai(*RUN, "leader-crash", "--dry-run").stdout
    assert "--confirm staging" in lab.kessai(*RUN, "leader-crash", check=False).stderr
    lab.on("tokyo-2", "mv /etc/kessai/drills-allowed /root")
    done = lab.kessai(*CONFIRMED, "leader-crash", check=False)
    lab.on("tokyo-2", "mv /root/drills-allowed /etc/kessai")
    assert done.returncode == 3
    assert "tokyo-2" in done.stderr
    assert "drills are not allowed" in done.stderr
    assert set(lab.state.glob("evidence/*")) == before
