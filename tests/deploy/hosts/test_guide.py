"""Follows docs/install.md on seven empty hosts.

The tests in this folder use longer timeouts than the defaults. On an idle machine,
`KESSAI_TIMED=1 ./kessai test -n0 -m soak FILE` runs the page's six commands and the drills with
the default timeouts and thresholds.
"""

import re

import pytest

from deploy.state import PROJECT
from loadtest.drills.definition.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, Lab
from tests.waiting import TIMED

GUIDE = "From empty hosts to a site-loss drill"


def commands(heading):
    section = (PROJECT / "docs/install.md").read_text().split(f"## {heading}\n")[1]
    return re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1].splitlines()


@pytest.fixture
def checkout(tmp_path):
    for name in ("kessai", "deploy", ".venv"):
        (tmp_path / name).symlink_to(PROJECT / name)
    return tmp_path


def shell(lab, *lines):
    return lab.run("sh", "-ec", "\n".join(lines)).stdout


def relax_timings(topology_file):
    topology_file.write_text(topology_file.read_text() + RELAXED_TIMINGS)


@pytest.mark.soak
def test_install_guide_reaches_a_passing_site_loss_drill_in_six_commands(checkout):
    copy, *install, drill = commands(GUIDE)
    assert len([copy, *install, drill]) <= 6
    with Lab(checkout) as lab:
        shell(lab, copy)
        if not TIMED:
            relax_timings(checkout / "staging.toml")
            text = re.sub(r"(longest_gap_ms|failed) = \d+, ", "", path_of("site-loss").read_text())
            (checkout / "untimed.toml").write_text(text)
            drill = drill.replace("site-loss", "untimed.toml") + " --rate 10"
        assert "PASS" in shell(lab, *install, drill)


@pytest.mark.soak
def test_manual_installation_matches_the_ansible_one_and_survives_a_reboot(checkout):
    copy, certificates, bundle, playbook, up, _ = commands(GUIDE)
    with Lab(checkout) as lab:
        shell(lab, copy)
        lab.topology_file = checkout / "staging.toml"
        relax_timings(lab.topology_file)
        shell(lab, certificates, bundle, *commands("Without Ansible"))
        assert re.search(r"tokyo-1 +: ok=\d+ +changed=1 ", shell(lab, playbook))  # the archive
        shell(lab, up)
        key = lab.json("pay", "--deadline", "120")["key"]
        assert re.findall(r"changed=(\d+)", shell(lab, bundle, playbook)) == ["0"] * 7

        lab.reboot("tokyo-3")
        lab.await_healthy()
        lab.kessai("inquire", key)
        lab.kessai("audit", "--full")
