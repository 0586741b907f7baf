"""Real runs with one known cause of latency each. The summary must name that cause."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import psutil
import pytest

from deploy.clusters.node_client import leader_of
from loadtest.load import terminal_process
from loadtest.stress.cpu_limit import cpu_limit
from tests.loadtest.load.test_load_results import running
from tests.waiting import LIMIT_S, until

pytestmark = [pytest.mark.soak, pytest.mark.alone]  # other load would be a cause too

SLOW_DISKS = """
title = "Every disk is slow"
title_ja = "全ディスクの遅延"
topology = "one-site-3node"
method = [
    { do = "slow-disk", target = "a1", delay_ms = 100 },
    { do = "slow-disk", target = "a2", delay_ms = 100 },
    { do = "slow-disk", target = "a3", delay_ms = 100 },
]
"""
SLOW_LINK = """
title = "The link between the sites is slow"
title_ja = "サイト間回線の遅延"
method = [{ do = "slow", target = "between-sites", delay_ms = 100 }]
"""
# Enough terminals for a healthy cluster, but they fall behind while commits are slow.
LOAD = "hold_s = 6\nwhole = false\nload = { rate = 60, terminals = 10 }\n"
BUSY_PROGRAM = (sys.executable, "-c", "while True: pass")


def summary_of(checkout, command):
    """The text and JSON of a run, whatever its verdict."""
    text = checkout.shell(f"./kessai {command} --json > result.json || true")
    return text, json.loads((checkout.root / "result.json").read_text())


@pytest.mark.parametrize(
    ("drill", "cause", "words"),
    [(SLOW_DISKS, "disk", "a slow disk"), (SLOW_LINK, "replication", "a slow link")],
    ids=["disk", "link"],
)
def test_drill_summary_names_the_injected_fault_as_the_latency_cause(checkout, drill, cause, words):
    (checkout.root / "slow.toml").write_text(drill + LOAD)
    text, result = summary_of(checkout, "drill run slow.toml --rate 60 --lang en --explain")
    breakdown = result["runs"][0]["latency_breakdown"]
    assert (breakdown["dominant_stage"], breakdown["cause"]) == ("commit", cause)
    assert f"Likely cause: {words}" in text
    assert breakdown["slowest"][0]["key"] in text


def test_load_summary_names_too_few_terminals_as_the_latency_cause(checkout):
    checkout.shell("./kessai up -t one-site-3node")
    text, result = summary_of(checkout, "load --rate 600 --terminals 1 --duration 3")
    breakdown = result["latency_breakdown"]
    assert (breakdown["dominant_stage"], breakdown["cause"]) == ("generator", "terminals")
    assert "Likely cause: too few terminals" in text
    # The end of the run may cut off one request, which then has only an address.
    assert sum(each["node"] in {"a1", "a2", "a3"} for each in breakdown["slowest"]) >= 9


def test_load_summary_reports_commit_and_apply_latency_on_postgres(checkout):
    checkout.shell("./kessai up -t postgres-3node")
    try:
        _, result = summary_of(checkout, "load --rate 20 --terminals 20 --duration 3")
    finally:
        checkout.shell("./kessai down")
    overall = result["latency_breakdown"]["overall"]
    assert overall["stages_ms"]["commit"] > 0
    assert overall["stages_ms"]["apply"] > 0
    assert overall["fsync_ms"] is None


def test_load_summary_marks_latency_stages_as_not_reported_if_timing_is_off(checkout):
    text = (checkout.root / "deploy/topologies/one-site-3node.toml").read_text()
    (checkout.root / "untimed.toml").write_text(f"{text}\n[limits]\nstage_timing = false\n")
    checkout.shell("./kessai up -t untimed.toml")
    text, result = summary_of(checkout, "load --rate 20 --terminals 20 --duration 2 --explain")
    stages_ms = result["latency_breakdown"]["overall"]["stages_ms"]
    assert stages_ms["commit"] is None
    assert stages_ms["unreported"] > 0
    assert "not reported" in text


def find_terminals(command):
    children = psutil.Process(command.pid).children(recursive=True)
    return [each.pid for each in children if terminal_process.__name__ in each.cmdline()]


@pytest.mark.parametrize(
    ("starved", "cause", "status"),
    [("generator", "generator", 2), ("leader", "processing", 1), ("machine", "machine", 2)],
)
def test_shortage_of_cpu_is_named_and_fails_the_cluster_only_if_it_is_the_leaders(
    checkout, starved, cause, status
):
    checkout.shell("./kessai up -t one-site-3node")
    cluster, root = checkout.cluster("one-site"), checkout.root
    load = ["./kessai", "load", "--rate=200", "--duration=8", "--max-p99-ms=150", "--json"]
    with ExitStack() as stack:
        command = stack.enter_context(running(load, root))
        histories = ".kessai/load/*/history-load.ndjson"
        until(lambda: any("intent" in each.read_text() for each in root.glob(histories)))
        if starved == "machine":
            for _ in range(6 * len(os.sched_getaffinity(0))):
                busy = subprocess.Popen(BUSY_PROGRAM, start_new_session=True)
                stack.callback(busy.wait)
                stack.callback(busy.kill)
        else:
            leader = cluster.pid(leader_of(cluster.statuses()).node)
            pids = [leader] if starved == "leader" else find_terminals(command)
            stack.enter_context(cpu_limit(pids, 0.08))
        command.wait(3 * LIMIT_S)
    result = json.loads((root / "stdout").read_text())
    # A leader that is too starved to respond reports no lag: see "Limits" in docs/latency.md.
    causes = {cause, "retries", "machine"} if starved == "leader" else {cause}
    assert result["latency_breakdown"]["cause"] in causes
    assert command.returncode == status
    assert result["limited_by"] == (None if starved == "leader" else starved)
