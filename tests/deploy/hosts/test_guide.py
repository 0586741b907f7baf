"""Follows docs/install.md on seven empty hosts."""

import re

import pytest

from deploy.state import PROJECT
from loadtest.drills.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, Lab
from tests.waiting import TIMED


def commands(heading):
    section = (PROJECT / "docs/install.md").read_text().split(f"## {heading}\n")[1]
    return re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1].splitlines()


@pytest.fixture
def checkout(tmp_path):
    for name in ("kessai", "deploy", ".venv"):
        (tmp_path / name).symlink_to(PROJECT / name)
    return tmp_path


@pytest.mark.soak
@pytest.mark.skipif(not TIMED, reason="needs an idle machine: set KESSAI_TIMED=1")
def test_six_unchanged_commands_pass_the_site_loss_drill(checkout):
    lines = commands("From empty hosts to a site-loss drill")
    assert len(lines) <= 6
    with Lab(checkout) as lab:
        output = lab.run("sh", "-ec", "\n".join(lines)).stdout
    print(output)
    assert "PASS" in output


@pytest.mark.soak
def test_the_guide_leads_from_empty_hosts_to_a_site_loss_drill(checkout):
    copy, certificates, bundle, playbook, up, drill = commands(
        "From empty hosts to a site-loss drill"
    )
    with Lab(checkout) as lab:

        def shell(*lines):
            return lab.run("sh", "-ec", "\n".join(lines)).stdout

        shell(copy)
        lab.topology_file = checkout / "staging.toml"
        lab.topology_file.write_text(lab.topology_file.read_text() + RELAXED_TIMINGS)
        shell(certificates, bundle, *commands("Without Ansible"))
        assert re.search(r"tokyo-1 +: ok=\d+ +changed=1 ", shell(playbook))  # the archive's copy
        shell(up)
        key = lab.json("pay", "--deadline", "120")["key"]
        assert re.findall(r"changed=(\d+)", shell(bundle, playbook)) == ["0"] * 7

        lab.reboot("tokyo-3")
        lab.await_healthy()
        untimed = re.sub(r"(longest_gap_ms|failed) = \d+, ", "", path_of("site-loss").read_text())
        (checkout / "untimed.toml").write_text(untimed)
        assert "PASS" in shell(drill.replace("site-loss", "untimed.toml") + " --rate 10")
        lab.await_healthy()
        lab.kessai("inquire", key)
        lab.kessai("audit", "--full")
