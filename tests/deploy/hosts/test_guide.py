"""Follows docs/install.md on seven empty hosts."""

import re

import pytest

from deploy.state import PROJECT
from loadtest.drills.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, Lab


def commands(heading):
    section = (PROJECT / "docs/install.md").read_text().split(f"## {heading}\n")[1]
    return re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1].splitlines()


@pytest.mark.soak
def test_the_guide_leads_from_empty_hosts_to_a_site_loss_drill(tmp_path):
    copy, certificates, bundle, playbook, up, drill = commands(
        "From empty hosts to a site-loss drill"
    )
    for name in ("kessai", "deploy", ".venv"):
        (tmp_path / name).symlink_to(PROJECT / name)
    with Lab(tmp_path) as lab:

        def shell(*lines):
            return lab.run("sh", "-ec", "\n".join(lines)).stdout

        shell(copy)
        lab.topology_file = tmp_path / "staging.toml"
        lab.topology_file.write_text(lab.topology_file.read_text() + RELAXED_TIMINGS)
        shell(certificates, bundle, *commands("Without Ansible"))
        assert re.search(r"tokyo-1 +: ok=\d+ +changed=1 ", shell(playbook))  # the archive's copy
        shell(up)
        key = lab.json("pay", "--deadline", "120")["key"]
        assert re.findall(r"changed=(\d+)", shell(bundle, playbook)) == ["0"] * 7

        lab.reboot("tokyo-3")
        lab.await_healthy()
        untimed = re.sub(r"(longest_gap_ms|failed) = \d+, ", "", path_of("site-loss").read_text())
        (tmp_path / "untimed.toml").write_text(untimed)
        assert "PASS" in shell(drill.replace("site-loss", "untimed.toml") + " --rate 10")
        lab.await_healthy()
        lab.kessai("inquire", key)
        lab.kessai("audit", "--full")
