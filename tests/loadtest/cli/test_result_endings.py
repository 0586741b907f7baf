"""The terminal ends with the answer, and the help groups its options."""

import csv
import re
from pathlib import Path

import click
import pytest
from rich.console import Console

from loadtest.cli.drill.capacity import capacity
from loadtest.cli.output import explain, explain_option, load_verdict_lines, show
from loadtest.drills.runner import DrillResult
from loadtest.evidence.events import CapacityMeasured
from loadtest.evidence.saturation import Bottleneck, Saturation
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import NO_FAULT, judge_drill, judge_load, sales, with_refunds
from tests.loadtest.own_system.shop import Shop

MIX = """payment = [
    { service = "credit", weight = 3 },
    { service = "credit", type = "refund", weight = 1 },
]"""
REFUND = """
    def refund(self, payment):
        return Outcome.APPROVED
"""


@pytest.mark.parametrize(
    ("language", "limit_ms", "ruling"),
    [("en", 400, "PASS"), ("en", 300, "FAIL"), ("ja", 400, "合格"), ("ja", 300, "不合格")],
)
def test_load_ends_with_its_rate_and_latency(tmp_path, monkeypatch, language, limit_ms, ruling):
    monkeypatch.setenv("KESSAI_LANG", language)
    limit = f"--limit=refund.max_p99_ms={limit_ms}"
    result = judge_load(tmp_path, with_refunds(wait_ms=400), limit)
    *_, check, _, command, last = load_verdict_lines(result, "run-7")
    assert re.search(f"refund.*400 ms.*<= {limit_ms} ms", check)
    assert command.endswith("report run-7")
    assert re.match(rf"{ruling}: .*10\.0.*20\.0 ms.*400 ms", last)
    assert ("refund" in last) is (limit_ms < 400)


def test_slowest_requests_are_shown_on_a_miss_or_on_request(tmp_path):
    requests = sales([7], wait_ms=777)
    passed = judge_load(tmp_path, requests)
    command = click.command("load")(explain_option(lambda: explain(passed)))
    assert "777" not in command.main([], standalone_mode=False)
    assert "777" in command.main(["--explain"], standalone_mode=False)
    assert "777" in explain(judge_load(tmp_path, requests, "--max-wait-ms=500"))


def print_drill(verdict):
    console = Console(width=200, color_system=None)
    with console.capture() as captured:
        show(console, DrillResult(verdict, Path("run")))
    return [" ".join(line.split()) for line in captured.get().splitlines() if line]


def test_drill_shows_and_names_a_missed_limit_on_a_type():
    *lines, last = print_drill(judge_drill(with_refunds(), "by_type.refund.max_p95_ms = 10"))
    assert "p95 latency, refund 20.0 ms (threshold <= 10 ms) failed" in lines
    assert re.match("FAIL .*refund", last)


def test_capacity_ends_with_each_state_against_the_peak():
    def measure(state, rate, bottleneck=None):
        saturation = Saturation(
            began_ms=0,
            from_ms=0,
            to_ms=1000,
            in_flight=50,
            rates=(rate,),
            node_cpu=0.3,
            leader_cores=0.3,
            bottleneck=bottleneck,
        )
        is_bound = bottleneck is not None
        return CapacityMeasured(state, "", rate, 300, lower_bound=is_bound, saturation=saturation)

    states = [
        measure("healthy", 450),
        measure("one node down", 240, Bottleneck.TERMINALS),
        measure("one site down", 150),
    ]
    *lines, last = print_drill(judge_drill(sales(), logged=[*NO_FAULT, *states]))
    assert [line for line in lines if "100% –" in line] == [
        "healthy 450 1.50 x 450–450 0.3 100% – enough",
        "one node down at least 240 0.80 x 240–240 0.3 100% – too low",
        "one site down 150 0.50 x 150–150 0.3 100% – too low",
    ]
    assert last.startswith("FAIL")
    assert not any("downtime" in line for line in lines)


def test_capacity_takes_the_short_option_for_its_topology():
    context = capacity.make_context("capacity", ["--peak=300", "-t", "one-site-3node"])
    assert context.params["topology"] == "one-site-3node"


@pytest.mark.parametrize(
    ("command", "heading", "options"),
    [
        ("load", "Target", {"--system"}),
        ("load", "Checks and limits", {"--max-p95-ms", "--limit", "--baseline"}),
        ("load", "Output", {"--json", "--explain"}),
        ("drill run", "Traffic", {"--rate"}),
        ("drill run", "Output", {"--json", "--junit"}),
    ],
)
def test_help_lists_an_option_under_its_heading(command, heading, options):
    text = kessai(*command.split(), "--help").output
    group = text.partition(f"\n{heading}:\n")[2].partition("\n\n")[0]
    assert options <= set(re.findall(r"^  (--[\w-]+)", group, re.M))


@pytest.mark.soak(ci=True)
def test_real_load_agrees_with_locust_whose_report_names_the_target(tmp_path):
    shop = Shop(tmp_path)
    shop.write(REFUND)
    (tmp_path / "mix.toml").write_text(MIX)
    outputs = "--csv", tmp_path / "locust", "--html", tmp_path / "locust.html", "--lang", "ja"
    limit = "--limit=void.max_p99_ms=300"
    done, result = shop.load(
        "--mix", tmp_path / "mix.toml", "--strict", "--no-verify", limit, *outputs
    )
    with (tmp_path / "locust_stats.csv").open() as file:
        counts = {row["Name"].lower(): int(row["Request Count"]) for row in csv.DictReader(file)}
    assert counts.pop("aggregated") == result["total"]["requests"]
    assert set(result["by_type"]) == {"credit sale", "credit refund"}
    for name, figures in result["by_type"].items():
        assert figures["requests"] == counts[name]
    assert re.search(r'"host":\s*"shop"', (tmp_path / "locust.html").read_text(encoding="utf-8"))
    assert done.returncode == 1
    assert re.match("不合格: .*void", done.stderr.splitlines()[-1])
