"""A leader crash while a switch drops 30% of its packets: each case of switch-lost.md recovers."""

import subprocess
import sys

import pytest

from deploy.state import PROJECT

pytestmark = [pytest.mark.soak, pytest.mark.alone]  # the drills judge recovery times

# The first hold lets etcd's connections degrade: a failover early in the fault may still succeed.
DRILL = """
title = "The leader is killed while a switch is lossy"
steps = [
  {{ do = "steady", for_s = 1 }},
  {{ do = "lossy-switch", target = "{switch}", share = 0.3 }},
  {{ do = "hold", for_s = 20 }},
  {{ do = "kill", target = "leader" }},
  {remedy}
  {{ do = "await", in_sync = 2 }},
  {{ do = "services", within_s = 30 }},
  "heal",
  "whole",
  {{ do = "steady", for_s = 1 }},
]
thresholds = {{ new_leader = true, services = 7 }}
"""
POWER_OFF = '{ do = "hold", for_s = 5 }, { do = "switch-down", target = "switch-1" },'


def run_drill(folder, topology, *, switch="switch-1", remedy="", module="kessai"):
    """Run the drill in network namespaces, and return its exit code."""
    file = folder / "lossy-switch-and-crash.toml"
    file.write_text(DRILL.format(switch=switch, remedy=remedy))
    arguments = ["drill", "run", file, "-t", topology, "--on=netns", "--rate=20"]
    command = [sys.executable, "-m", module, *arguments]
    return subprocess.run(command, cwd=PROJECT, check=False).returncode


def test_failover_needs_no_operator_if_most_etcd_members_are_in_other_locations(tmp_path):
    assert run_drill(tmp_path, "renewed-3node") == 0


def test_single_site_fails_over_once_the_lossy_switch_is_powered_off(tmp_path):
    assert run_drill(tmp_path, "one-site-3node", remedy=POWER_OFF) == 0


@pytest.mark.parametrize("switch", ["switch-1", "switch-2"])
def test_single_site_needs_no_operator_if_etcd_is_routed_over_both_switches(tmp_path, switch):
    module = "tests.loadtest.drills.split_etcd_routes"
    assert run_drill(tmp_path, "one-site-3node", switch=switch, module=module) == 0
