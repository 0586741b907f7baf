"""`kessai drill random --on ssh` against seven hosts with systemd and sshd."""

import json

import pytest

from tests.loadtest.drills.test_drills_on_hosts import faults, installed, lab  # noqa: F401

pytestmark = pytest.mark.soak
RANDOM = ("drill", "random", "--on=ssh", "-t", "topology.toml", "--rate=10", "--seed=1")


def test_blind_game_day_on_hosts_needs_confirmation_and_hides_its_plan(lab):  # noqa: F811
    assert " (now " in lab.kessai(*RANDOM, "--dry-run").stdout
    refused = lab.kessai(*RANDOM, "--blind", check=False)
    assert refused.returncode == 3
    assert "--confirm staging" in refused.stderr
    assert "heal" not in refused.stdout + refused.stderr
    assert not any(lab.state.glob("evidence/*"))


def test_game_day_on_hosts_passes_and_leaves_no_fault(lab):  # noqa: F811
    done = lab.kessai(*RANDOM, "--duration=15", "--blind", "--confirm=staging", "--json")
    assert json.loads(done.stdout)["ruling"] == "pass"
    assert "is healed" in done.stderr.partition("What happened:")[2]
    assert not faults(lab)
