"""`kessai cutover` on hosts: the old standby's machine is replaced by a new one."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from tests.deploy.hosts.lab import RELAXED_TIMINGS, STAGING, Lab
from tests.deploy.hosts.payer import paying
from tests.deploy.runbooks import Checkout

pytestmark = pytest.mark.soak

EXPORTER = """
[[hosts.services]]
name = "exporter"
command = ["exporter", "-t", "topology.toml"]
certificates = ["watcher"]
"""
SKIP_THE_TRIAL_PERIOD = """
from deploy.cli.options import cluster_of
from deploy.operations.cutover_steps import CutoverRunner
from deploy.topology import find
runner = CutoverRunner(cluster_of(find("topology.toml")), "test", sell=list)
plan = runner.read()
runner.plan(plan.topology, plan.window, plan.way_back_ms, trial_ms=0)
"""


def system(programs, copies_min, standby=""):
    """A topology with two sites, given the programs of each host."""
    host_of = {name: host for host, names in programs.items() for name in names.split()}
    text = 'cluster = "lab"\nactive_site = "a"\ntls = "./certificates"\n'
    text += f"copies_min = {copies_min}\n{RELAXED_TIMINGS}"
    for site, keys in (("a", ""), ("b", standby)):
        text += f'[[sites]]\nname = "{site}"\n{keys}\n'
        for name, host in host_of.items():
            if name.startswith(site):
                text += f'[[sites.nodes]]\nname = "{name}"\nterminals = "{host}:7101"\n'
                text += f'peers = "{host}:7201"\nmetrics = "{host}:7301"\n'
    for place in ("a", "b", "witness"):
        host = host_of[f"e{place[0]}"]
        text += f'[[etcd]]\nname = "e{place[0]}"\nplace = "{place}"\n'
        text += f'client = "{host}:7401"\npeers = "{host}:7501"\n'
        if f"c{place[0]}" in host_of:
            text += f'[[coordinators]]\nname = "c{place[0]}"\nplace = "{place}"\n'
    for host, names in programs.items():
        text += f'[[hosts]]\nname = "{host}"\nprograms = {json.dumps(names.split())}\n'
    return text


def test_cutover_rehearsal_runs_locally_for_remote_hosts_with_custom_site_names(tmp_path):
    text = STAGING.read_text().replace('"a', '"east').replace('"b', '"west')
    (tmp_path / "new.toml").write_text(text + EXPORTER)
    with closing(Checkout(tmp_path)) as checkout:
        checkout.shell("./kessai cutover rehearse --to new.toml --rate 10 --phase 20")
    assert json.loads((tmp_path / ".kessai/rehearsed.json").read_text())["topology"] == "staging"
    assert not (tmp_path / "certificates").exists()


def test_cutover_on_hosts_rolls_back_and_completes_under_load(tmp_path):
    """A live migration to a new topology on hosts can be rolled back, then redone to the end."""
    old = system({"h1": "a1 ea", "h2": "a2 ew", "h3": "b1 eb"}, 1, "batch_every_ms = 1000")
    new = system({"h1": "a1 ea ca", "h2": "a2 ew cw", "h3": "eb cb", "h4": "b1"}, 2)
    now = datetime.now(UTC).replace(microsecond=0)
    (tmp_path / "new.toml").write_text(new + EXPORTER)

    def plan(window, check=True):
        (tmp_path / "windows.toml").write_text(
            f'[[window]]\nid = "{window}"\nstart = {now}\nend = {now + timedelta(hours=4)}\n'
            'passes = ["TEST"]\nstop = [{ what = ["PAY"] }]\n'
        )
        files = ("--to", "new.toml", "--windows", "windows.toml")
        return lab.kessai("cutover", "plan", *files, "--window", window, check=check)

    def advance_through(step):
        while lab.json("cutover", "next")["step"] != step:
            pass
        return lab.json("status", "-t", "new.toml")["active_site"]

    with Lab(tmp_path, ["h1", "h2", "h3", "h4"]) as lab:
        lab.install(old)
        (lab.state / "rehearsed.json").write_text('{"topology": "lab", "way_back_ms": 1000}')
        lab.kessai("certificates", "create", "-t", "new.toml")
        assert "h4: " in plan("first", check=False).stderr
        lab.kessai("bundle", "-t", "new.toml")
        lab.playbook("install.yml", "--tags", "package")
        with paying(lab, "new.toml"):
            plan("first")
            assert advance_through("verify") == "b"
            lab.on("h3", "! systemctl is-active kessai-node@b1 && test ! -e /etc/kessai/b1")
            lab.on("h4", "systemctl is-active kessai-service@exporter")
            lab.kessai("cutover", "back")
            assert lab.json("status", "-t", "new.toml", "--wait", "5m")["active_site"] == "a"
            plan("second")
            lab.run("python", "-c", SKIP_THE_TRIAL_PERIOD)
            assert advance_through("observe") == "b"
            assert "a second operator" in lab.kessai("cutover", "next", check=False).stderr
            lab.run("env", "LOGNAME=second", "kessai", "cutover", "next", "-t", "new.toml")
        lab.on("h1", "test -d /var/lib/kessai/a1/aside-1")
        lab.kessai("status", "-t", "new.toml", "--wait", "5m")
        lab.kessai("audit", "-t", "new.toml")
